"""The recovery API for framework integrations. It is harmless in scripts that do not recover in place.

By default, surviving processes continue and a newcomer catches up. After ``restart_from_memory``, a failure restarts
every process from a memory snapshot instead. If the script's state is kept, ``before_training`` adds snapshots that outlive
all processes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NoReturn, Protocol, TypeVar

from distroml.runtime.script.inside import log, rehearsal
from distroml.runtime.script.inside.in_place.loop import ResumePoint
from distroml.runtime.script.inside.in_place.session import session
from distroml.runtime.script.inside.in_place.state.snapshot import State
from distroml.runtime.script.inside.shared import alone
from distroml.runtime.script.inside.shared.snapshots.byte_logs import ByteLog
from distroml.runtime.script.inside.shared.snapshots.stateful import Accessors, Stateful
from distroml.runtime.script.inside.shared.variables.changes import Changes

__all__ = [
    "Accessors",
    "ByteLog",
    "Changes",
    "Recovery",
    "ResumePoint",
    "State",
    "Stateful",
    "before_last_step",
    "before_save",
    "before_training",
    "check_for_saves",
    "decide",
    "dry_inputs",
    "end_of_training",
    "fall_back",
    "has_rewound_logs",
    "is_active",
    "is_between_steps",
    "is_rehearsing",
    "is_replaying",
    "is_resuming",
    "leave",
    "note_input",
    "offer",
    "own_save",
    "restart",
    "restart_from_memory",
    "restarts_from_memory",
    "resume_point",
    "steer",
    "top_of_step",
    "weights_loaded",
]

T = TypeVar("T")


class Recovery(Protocol):
    """A recovery mechanism. Each member implements this module's function of the same name."""

    keeps_survivors: bool

    @property
    def is_between_steps(self) -> bool: ...
    @property
    def is_active(self) -> bool: ...
    def fall_back(self, reason: str) -> None: ...
    def restart(self, reason: str) -> NoReturn: ...
    def leave(self, reason: str) -> None: ...
    def resume_point(self) -> ResumePoint | None: ...
    def steer(self) -> ResumePoint | None: ...
    def top_of_step(self, step: int, state: State, position: Any) -> None: ...
    def before_last_step(self) -> None: ...
    def end_of_training(self) -> None: ...
    def before_save(self) -> None: ...
    def check_for_saves(self) -> None: ...
    def weights_loaded(self) -> None: ...
    def decide(self, value: T) -> T: ...


alone.why_unguarded = lambda: session.reason
_recovery: Recovery = session
_from_memory: Callable[[], Recovery] | None = None
_for_kept_state: Callable[[], Recovery | None] | None = None
_own_save: Callable[[], int] = int


def offer(
    from_memory: Callable[[], Recovery], for_kept_state: Callable[[], Recovery | None]
) -> None:
    """Register the factories of the recoveries that ``restart_from_memory`` and ``before_training`` switch to.

    The second returns None if the script's state is not kept.
    """
    global _from_memory, _for_kept_state
    _from_memory, _for_kept_state = from_memory, for_kept_state


def before_training(own_save: Callable[[], int] = int) -> None:
    """Announce a framework's loop, before asking for its ``resume_point``. All ranks must call this.

    Args:
        own_save: returns the step of the checkpoint that the script has asked to resume from, or 0.
    """
    global _own_save
    _own_save = own_save
    _consider_kept_state()


def own_save() -> int:
    """Return the step of the checkpoint that the script has asked to resume from, or 0 if none can be read."""
    try:
        return _own_save()
    except Exception:  # the framework reports a missing or damaged one, if it comes to loading it
        return 0


def _consider_kept_state() -> None:
    global _recovery
    if _recovery is session and _for_kept_state is not None:
        _recovery = _for_kept_state() or session
        if restarts_from_memory():
            session.fall_back("it has only one rank")


def restart_from_memory(what: str) -> None:
    """Switch to restarting all ranks from memory snapshots after a failure.

    ``what`` names the feature that rules out survivors, such as "FSDP". All ranks call this before their first step. If
    it is called before ``init_process_group``, torch's own process groups are used.
    """
    global _recovery
    if session.reason:
        return
    if _from_memory is not None and log.begins_loop():
        _recovery = _from_memory()
        rehearsal.decline(f"it uses {what}, so all of its ranks restart after a failure")
    session.fall_back(f"it uses {what}")


def restarts_from_memory() -> bool:
    """Return whether a failure restarts all ranks from a memory snapshot."""
    return not _recovery.keeps_survivors


def leave(reason: str) -> None:
    """Disable this recovery because the script's own loop provides one."""
    global _for_kept_state
    _for_kept_state = None
    _recovery.leave(reason)


def is_active() -> bool:
    """Return whether recovery in place or from memory is set up, and has not been disabled on this rank."""
    return _recovery.is_active


def fall_back(reason: str) -> None:
    """Disable recovery in place and log ``reason``, so that a failure restarts the script.

    If it is called before ``init_process_group``, torch's own process groups are used.
    """
    _consider_kept_state()  # a single rank has no session that would report the reason
    _recovery.fall_back(reason)


def restart(reason: str) -> NoReturn:
    """Restart all ranks from the script's own checkpoint.

    Raises:
        DistroMLError: the rendezvous has not taken place.
    """
    _recovery.restart(reason)


def resume_point() -> ResumePoint | None:
    """Return the point at which this replacement process must resume, or None if there is none or it was reached.

    A standby process that rehearses waits here until a rank is lost.
    """
    return _recovery.resume_point()


def is_resuming() -> bool:
    """Return whether this process is on its way to a ``resume_point``, without ending a rehearsal."""
    return is_rehearsing() or resume_point() is not None


def is_rehearsing() -> bool:
    """Return whether this is a standby process that runs the script's setup before any rank is lost."""
    return session.is_rehearsing


def note_input(value: object) -> None:
    """Offer what the present step computes on, so that a rehearsal can get a copy from ``dry_inputs``."""
    if (loop := session.active_loop) is not None:
        loop.recorder.note_input(value)


def dry_inputs() -> Iterator[Any]:
    """Yield the input of each dry step of a rehearsal. From now on, its collectives complete as after ``steer``."""
    return session.dry_inputs()


def steer() -> ResumePoint | None:
    """Declare that a replacement process now skips ahead to its ``resume_point``, and return that point.

    Until its ``top_of_step``, its collectives complete locally, as if all ranks had sent the same data.
    """
    return _recovery.steer()


def top_of_step(step: int, state: State, position: Any = None) -> None:
    """Mark a step boundary, at which the state is captured, or restored in a replacement process.

    All ranks call this before each step, when no accumulated gradient is needed any more.

    Args:
        step: the number of completed steps.
        position: a small, comparable value that ``resume_point`` returns along with the step.
    """
    _recovery.top_of_step(step, state, position)


def before_last_step() -> None:
    """Announce that the next step boundary is the last one, so that a failure after the training loses only a step.

    All ranks must call this, or none.
    """
    _recovery.before_last_step()


def end_of_training() -> None:
    """Announce the end of the loop. Survivors compare their weights with their next collective, or else at the script's exit."""
    _recovery.end_of_training()


def before_save() -> None:
    """Prepare for a checkpoint that the script is about to save. All ranks must call this.

    Survivors compare their weights, so that no restart resumes from weights on which they disagree. Ranks that restart
    from memory take a memory snapshot at the next step boundary, so that it is never older than the checkpoint.
    """
    _recovery.before_save()


def check_for_saves() -> None:
    """Run ``before_save`` if any rank has saved on its own.

    All ranks call this before a step boundary. Until that boundary, such a save counts as unfinished.
    """
    _recovery.check_for_saves()


def weights_loaded() -> None:
    """Record a checksum of weights that were just loaded. All ranks must call this.

    The weights may differ between ranks, but a newcomer's must equal those of the rank that it replaces.
    """
    _recovery.weights_loaded()


def is_replaying() -> bool:
    """Return whether this process is replaying a step that the lost rank had finished, including its files."""
    return (loop := session.active_loop) is not None and loop.is_replaying


def has_rewound_logs() -> bool:
    """Return whether this process has rewound a log file, so that replayed steps must log again."""
    return session.logs is not None and session.logs.were_rewound


def is_between_steps() -> bool:
    """Return whether no DDP backward pass has run since the last step boundary or optimizer step."""
    return _recovery.is_between_steps


def decide(value: T) -> T:
    """Broadcast rank 0's ``value``, and return it once all ranks have it.

    During a replay, a newcomer gets the value that the lost rank got, regardless of its own.
    """
    return _recovery.decide(value)
