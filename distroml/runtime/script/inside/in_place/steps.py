"""The recovery API for framework integrations. It is harmless in scripts that do not recover in place.

By default, surviving processes continue and a newcomer catches up. After ``restart_from_memory``, a failure restarts
every process from a memory snapshot instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, Protocol, TypeVar

from distroml.runtime.script.inside import log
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
    "before_save",
    "check_for_saves",
    "decide",
    "end_of_training",
    "fall_back",
    "has_rewound_logs",
    "is_active",
    "is_between_steps",
    "is_replaying",
    "leave",
    "offer",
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

    is_between_steps: bool

    @property
    def is_active(self) -> bool: ...
    def fall_back(self, reason: str) -> None: ...
    def restart(self, reason: str) -> NoReturn: ...
    def leave(self, reason: str) -> None: ...
    def resume_point(self) -> ResumePoint | None: ...
    def steer(self) -> ResumePoint | None: ...
    def top_of_step(self, step: int, state: State, position: Any) -> None: ...
    def end_of_training(self) -> None: ...
    def before_save(self) -> None: ...
    def check_for_saves(self) -> None: ...
    def weights_loaded(self) -> None: ...
    def decide(self, value: T) -> T: ...


alone.why_unguarded = lambda: session.reason
_recovery: Recovery = session
_from_memory: Callable[[], Recovery] | None = None


def offer(make: Callable[[], Recovery]) -> None:
    """Register the factory of the ``Recovery`` that ``restart_from_memory`` switches to."""
    global _from_memory
    _from_memory = make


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
    session.fall_back(f"it uses {what}")


def restarts_from_memory() -> bool:
    """Return whether ``restart_from_memory`` has taken effect."""
    return _recovery is not session


def leave(reason: str) -> None:
    """Disable this recovery because the script's own loop provides one."""
    _recovery.leave(reason)


def is_active() -> bool:
    """Return whether recovery in place or from memory is set up, and has not been disabled on this rank."""
    return _recovery.is_active


def fall_back(reason: str) -> None:
    """Disable recovery in place and log ``reason``, so that a failure restarts the script.

    If it is called before ``init_process_group``, torch's own process groups are used.
    """
    _recovery.fall_back(reason)


def restart(reason: str) -> NoReturn:
    """Restart all ranks from the script's own checkpoint.

    Raises:
        DistroMLError: the rendezvous has not taken place.
    """
    _recovery.restart(reason)


def resume_point() -> ResumePoint | None:
    """Return the point at which this replacement process must resume, or None if there is none or it was reached."""
    return _recovery.resume_point()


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
