"""A recovery mode's calls for rehearsals: a rank records its collectives, and a standby process runs against them.

They are harmless in a process that no worker has started.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NoReturn

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected import line

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.standby.rehearsal import Rehearsal

MAX_RECORDING_BYTES = 64 * 2**20


def is_wanted() -> bool:
    """Return whether this rank's worker would let a standby process rehearse."""
    return line.REHEARSES in os.environ and log.is_rank()


def offer(recording: bytes) -> None:
    """Hand the worker what a standby process needs to rehearse as this rank."""
    if len(recording) > MAX_RECORDING_BYTES:
        decline(
            f"its setup exchanges more than {MAX_RECORDING_BYTES >> 20} MiB, besides its weights"
        )
    elif (rank := log.this_rank()) is not None and is_wanted():
        rank.offer_recording(recording)


def decline(reason: str) -> None:
    """Withdraw the recording, or say why there will be none, as "reason; advice"."""
    if (rank := log.this_rank()) is not None and is_wanted():
        rank.decline_rehearsal(reason)


def is_rehearsing() -> bool:
    """Return whether this is a standby process that rehearses, and has not been released."""
    return _gate() is not None


def recording() -> bytes:
    """Return what the rank that this process rehearses has passed to ``offer``."""
    gate = _gate()
    assert gate is not None
    return gate.recording


def begin_steps() -> None:
    """Announce the end of the script's setup. Nothing that the rehearsal writes from now on is ever needed."""
    if is_rehearsing() and (rank := log.this_rank()) is not None:
        rank.sandbox.begin_steps()


def is_needed() -> bool:
    """Return whether the other ranks are waiting for this rehearsal, so that it should skip its steps."""
    return (gate := _gate()) is not None and gate.is_needed


def await_release() -> None:
    """End the rehearsal, and block until this process is a rank, with its generation's environment variables."""
    if (gate := _gate()) is not None:
        gate.await_release()


def refuse(reason: str) -> NoReturn:
    """End a process that rehearses or discards a step, because it cannot go on, as "reason; advice"."""
    rank = log.this_rank()
    assert rank is not None
    rank.refuse(reason)


def _gate() -> Rehearsal | None:
    return None if (rank := log.this_rank()) is None else rank.rehearsal
