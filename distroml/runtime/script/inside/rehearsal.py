"""A recovery mode's calls for rehearsals: a rank records its collectives, and a standby process runs against them.

They are harmless in a process that no worker has started.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NoReturn

from distroml.model.layout import obstacles
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected import line

MAX_RECORDING_BYTES = 64 * 2**20


def is_wanted() -> bool:
    """Return whether this rank's worker would let a standby process rehearse."""
    return line.REHEARSES in os.environ and log.rank().takes_snapshots


def offer(recording: bytes) -> None:
    """Hand the worker what a standby process needs to rehearse as this rank."""
    if len(recording) > MAX_RECORDING_BYTES:
        withdraw(NotWarm.LARGE_RECORDING(mib=MAX_RECORDING_BYTES >> 20))
    elif is_wanted():
        try:
            log.rank().write_recording(recording)
        except OSError as error:
            withdraw(NotWarm.RECORDING_NOT_WRITTEN(error=error.strerror))
        else:
            log.rank().tell("Recorded")


def withdraw(obstacle: Obstacle) -> None:
    """Withdraw the recording, or say why there will be none."""
    if is_wanted() and not is_rehearsing():
        log.rank().tell("Recorded", log.for_pipe(obstacle))


def is_rehearsing() -> bool:
    """Return whether this is a standby process that rehearses, and has not been released."""
    return log.rank().rehearsal is not None


def recording() -> bytes:
    """Return what the rank that this process rehearses has passed to ``offer``."""
    gate = log.rank().rehearsal
    assert gate is not None
    return gate.recording


def begin_steps() -> None:
    """Announce the end of the script's setup. Nothing that the rehearsal writes from now on is ever needed."""
    if is_rehearsing():
        log.rank().sandbox.begin_steps()


def is_needed() -> bool:
    """Return whether the other ranks are waiting for this rehearsal, so that it should skip its steps."""
    return (gate := log.rank().rehearsal) is not None and gate.is_needed


def await_release(wake: Callable[[], object] = bool) -> None:
    """End the rehearsal, and block until this process is a rank, with its generation's environment variables.

    ``wake`` is called at the release, before any code of the script's.
    """
    if (gate := log.rank().rehearsal) is not None:
        gate.await_release(wake)


def sleeps() -> bool:
    """Return whether this rehearsal must make room for others while it waits."""
    gate = log.rank().rehearsal
    return gate is not None and gate.orders["sleeps"] and not gate.is_needed


def is_beside_sleepers() -> bool:
    """Return whether this rehearsal has had less memory than its rank, because others were waiting on its device."""
    return (gate := log.rank().rehearsal) is not None and gate.orders["is_beside_sleepers"]


def skips_steps() -> bool:
    """Return whether this rehearsal should make no step, because it is needed or an earlier one has failed in its steps."""
    gate = log.rank().rehearsal
    return gate is not None and (gate.is_needed or gate.orders["skips_steps"])


def why_not_discarding() -> Obstacle | None:
    """Return why the effects of this rank's step could not be held back, or None."""
    return (named := log.rank().sandbox.obstacle()) and obstacles.named(*named)


def refuse(obstacle: Obstacle) -> NoReturn:
    """End a process that rehearses or discards a step, because it cannot go on."""
    log.rank().refuse(log.for_pipe(obstacle))
