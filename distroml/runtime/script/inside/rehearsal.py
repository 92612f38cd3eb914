"""A recovery mode's calls for rehearsals: a rank records its collectives, and a standby process runs against them.

They are harmless in a process that no worker has started.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn

from distroml.model.layout import obstacles
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected import line

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.rank import Rank
    from distroml.runtime.script.inside.injected.standby.rehearsal import Rehearsal

MAX_RECORDING_BYTES = 64 * 2**20


def is_wanted() -> bool:
    """Return whether this rank's worker would let a standby process rehearse."""
    return line.REHEARSES in os.environ and log.takes_snapshots()


def offer(recording: bytes) -> None:
    """Hand the worker what a standby process needs to rehearse as this rank."""
    if len(recording) > MAX_RECORDING_BYTES:
        withdraw(NotWarm.LARGE_RECORDING(mib=MAX_RECORDING_BYTES >> 20))
    elif is_wanted():
        try:
            _rank().write_recording(recording)
        except OSError as error:
            withdraw(NotWarm.RECORDING_NOT_WRITTEN(error=error.strerror))
        else:
            _rank().tell("Recorded")


def withdraw(obstacle: Obstacle) -> None:
    """Withdraw the recording, or say why there will be none."""
    if is_wanted() and not is_rehearsing():
        _rank().tell("Recorded", log.for_pipe(obstacle))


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


def skips_steps() -> bool:
    """Return whether this rehearsal should make no step, because it is needed or an earlier one has failed in its steps."""
    return (gate := _gate()) is not None and (gate.is_needed or gate.orders["skips_steps"])


def stays(*, can_stay: bool) -> None:
    """Tell the worker whether this rank could stay in its process after a failure."""
    _rank().tell("Stays", can_stay)


def may_resume_from_save() -> None:
    """Tell the worker that a restart would begin the loop at the script's own save, if that is newer than the snapshot."""
    _rank().tell("PrefersSave")


def lost_peer() -> None:
    """Report that a connection has failed, and that this rank waits to be held instead of raising the error."""
    _rank().tell("LostPeer")


def why_not_discarding() -> Obstacle | None:
    """Return why the effects of this rank's step could not be held back, or None."""
    return (named := _rank().sandbox.obstacle()) and obstacles.named(*named)


def watch_contacts() -> None:
    """Begin to note what ``why_not_discarding`` needs to know."""
    _rank().sandbox.watch()


def discard_step() -> None:
    """Hold back all effects of this rank until ``resume_after``. Any thread may call this."""
    _rank().sandbox.enter(may_use_device=True, is_training=True)


def resume_after(await_release: Callable[[], dict[str, str]]) -> None:
    """Report that a survivor is warm, and let its effects through once ``await_release`` has returned its variables."""
    _rank().resume_after(await_release)


def refuse(obstacle: Obstacle) -> NoReturn:
    """End a process that rehearses or discards a step, because it cannot go on."""
    _rank().refuse(log.for_pipe(obstacle))


def _rank() -> Rank:
    rank = log.this_rank()
    assert rank is not None
    return rank


def _gate() -> Rehearsal | None:
    return None if (rank := log.this_rank()) is None else rank.rehearsal
