"""The controller of a script's process: it follows the run's plan, and is what the fronts call.

A front reports what it observes, and ``plan_of`` makes the plan of that and of the options. A marked loop then gets
its rollback from ``begin_loop``. A framework calls ``recovery``, which is what the plan asks for: replay's
``session``, ``ReplayWithSnapshots`` or ``Rollback``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any, NoReturn, Protocol, TypeVar

from msgspec.structs import replace

from distroml.model.layout.obstacles import NoReplay, NotWarm, Obstacle
from distroml.model.layout.script_plan import Front, Observed, Restore, plan_of
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.controller import resuming
from distroml.runtime.script.inside.controller.replay import ReplayWithSnapshots
from distroml.runtime.script.inside.controller.resuming import OwnSave
from distroml.runtime.script.inside.controller.rollback import Rollback
from distroml.runtime.script.inside.groups.recorded import replay_if_rehearsing
from distroml.runtime.script.inside.options import options_in
from distroml.runtime.script.inside.restore.replay.loop import ResumePoint
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.restore.rollback.warm import loop as warm
from distroml.runtime.script.inside.restore.rollback.warm.loop import WarmLoop
from distroml.runtime.script.inside.state import alone
from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.script.inside.state.inventory import Accessors, Inventory, Stateful
from distroml.runtime.script.inside.state.loaders import tracking
from distroml.runtime.script.inside.state.variables.changes import Changes

__all__ = ["Accessors", "ByteLog", "Changes", "Inventory", "ResumePoint", "Stateful"]
"""The types that a front needs, besides the functions of this module."""

T = TypeVar("T")


class Recovery(Protocol):
    """A way of restoring, as a framework's front calls it. All calls are harmless if the plan is a restart."""

    keeps_survivors: bool
    """Whether it replays. Otherwise a failure takes all ranks back to a memory snapshot."""

    @property
    def is_between_steps(self) -> bool:
        """Return whether no DDP backward pass has run since the last step boundary or optimizer step."""

    @property
    def is_active(self) -> bool:
        """Return whether recovery in place or from memory is set up, and has not been disabled on this rank."""

    def fall_back(self, obstacle: Obstacle) -> None: ...
    def restart(self, obstacle: Obstacle) -> NoReturn:
        """Restart all ranks from the script's own checkpoint.

        Raises:
            DistroMLError: the rendezvous has not taken place.
        """

    def leave(self, obstacle: Obstacle) -> None: ...
    def resume_point(self) -> ResumePoint | None:
        """Return the point at which this replacement process must resume, or None if there is none or it was reached.

        A standby process that rehearses waits here until a rank is lost.
        """

    def steer(self) -> ResumePoint | None:
        """Declare that a replacement process now skips ahead to its ``resume_point``, and return that point.

        Until its ``step_boundary``, its collectives complete locally, as if all ranks had sent the same data.
        """

    def step_boundary(self, step: int, state: Inventory, position: Any = None) -> None:
        """Mark a step boundary, at which the state is captured, or restored in a replacement process.

        All ranks call this before each step, when no accumulated gradient is needed any more.

        Args:
            step: the number of completed steps.
            position: a small, comparable value that ``resume_point`` returns along with the step.
        """

    def before_last_step(self) -> None:
        """Announce that the next step boundary is the last one, so that a failure after the training loses only a step.

        All ranks must call this, or none.
        """

    def end_of_training(self) -> None:
        """Announce the end of the loop. Survivors compare their weights with their next collective, or else at the script's exit."""

    def before_save(self) -> None:
        """Prepare for a checkpoint that the script is about to save. All ranks must call this.

        Survivors compare their weights, so that no restart resumes from weights on which they disagree. Ranks that restart
        from memory take a memory snapshot at the next step boundary, so that it is never older than the checkpoint.
        """

    def check_for_saves(self) -> None:
        """Run ``before_save`` if any rank has saved on its own.

        All ranks call this before a step boundary. Until that boundary, such a save counts as unfinished.
        """

    def weights_loaded(self) -> None:
        """Record a checksum of weights that were just loaded. All ranks must call this.

        The weights may differ between ranks, but a newcomer's must equal those of the rank that it replaces.
        """

    def decide(self, value: T) -> T:
        """Broadcast rank 0's ``value``, and return it once all ranks have it.

        During a replay, a newcomer gets the value that the lost rank got, regardless of its own.
        """


alone.why_unguarded = lambda: session.obstacle
recovery: Recovery = session
_observed = Observed()
_own_save: OwnSave = int


def awaits_front() -> bool:
    """Return whether neither a marked loop nor a framework's loop has been announced."""
    return not _observed.name


def observe_framework(name: str, own_save: OwnSave = int, *, may_be_marked: bool = False) -> None:
    """Announce a framework's loop, before asking for its ``resume_point``. All ranks must call this.

    Args:
        may_be_marked: the loop is the script's own, so ``begin_loop`` may still take over before the first step.
    """
    global _own_save
    _own_save, resuming.may_be_marked = own_save, may_be_marked
    _observe(front=Front.FRAMEWORK, name=name)


def observe_sharding(name: str, *, can_go_back: bool = False) -> None:
    """Announce that a framework shards its model with ``name``, such as "FSDP". All ranks call this before their first step.

    If it is called before ``init_process_group``, torch's own process groups are used. They become
    detachable if the framework ``can_go_back``, which means that its front will use ``run_loop``.
    """
    _observe(front=Front.FRAMEWORK, sharding=name)
    if can_go_back and isinstance(recovery, Rollback):
        recovery.expect_loop()


def observe_resizes(obstacle: Obstacle | None = None) -> None:
    """Announce that the front would keep the global batch on another number of ranks, or why it cannot go on there.

    An ``obstacle`` must come before the first call that needs all ranks.
    """
    resuming.keeps_batch, resuming.why_not_resized = True, resuming.why_not_resized or obstacle
    if isinstance(recovery, Rollback | ReplayWithSnapshots) and recovery.training is not None:
        resuming.declare_resizes(recovery.training)


def observe_tallies(read: Callable[[], tuple[float, ...]]) -> None:
    """Have snapshots keep what each rank adds up for a later sum over all ranks. ``tuple`` ends that."""
    resuming.tallies = read


def old_sums() -> tuple[float, ...]:
    """Return the sums of the old ranks' tallies while their snapshot is loaded by another number, if it has any."""
    return resuming.old_sums


def run_loop(
    first: Callable[[], T], again: Callable[[ResumePoint], T], obstacle: Obstacle | None = None
) -> T:
    """Run a framework's loop, or a part of it with step boundaries, such that its process can go back to a snapshot.

    After a failure, ``step_boundary`` and ``end_of_training`` leave the loop by an exception that ends here.

    Args:
        first: runs the loop.
        again: runs it once more without the framework's setup, and steers it to the given point.
        obstacle: why the framework could not go back, so that all ranks must restart.
    """
    return recovery.run_loop(first, again, obstacle) if isinstance(recovery, Rollback) else first()


def leave_if_discarded() -> None:
    """Leave the loop of ``run_loop`` now if its step is discarded, so that no evaluation or save delays the recovery.

    No pass of the model may be under way.
    """
    if isinstance(recovery, Rollback):
        recovery.leave_if_discarded()


def begin_loop(
    name: str, every: int | None, obstacle: Obstacle | None = None, training: Training | None = None
) -> WarmLoop | None:
    """Begin the rollback of a script's own loop, or return None if it can take no snapshots. All ranks decide the same.

    Args:
        name: the function that marks the loop.
        every: the interval that the script has asked for.
        obstacle: a reason against snapshots that the front knows.
        training: what ``training.peek`` has returned.
    """
    if not log.rank().begins_loop():
        return None
    _observe(front=Front.LOOP, name=name)
    return warm.begin(every, obstacle, training)


def _observe(**facts: Any) -> None:
    """Add to what is known about the script, and switch to the recovery of the plan that follows."""
    global _observed, recovery
    if _observed.front is Front.LOOP:  # a framework that it uses later does not take over
        return
    _observed, options = replace(_observed, **facts), options_in(os.environ)
    log.rank().tell("Observes", _observed.front, _observed.name, _observed.sharding)
    if "name" in facts:
        tracking.stop_intercepting()
    is_loop = _observed.front is Front.LOOP
    # A single rank never has a session, which is no obstacle to a rollback.
    is_replay_over = not is_loop and recovery.keeps_survivors and options.ranks > 1
    plan = plan_of(
        options, replace(_observed, obstacle=session.obstacle if is_replay_over else None)
    )
    if is_loop:
        if options.in_place:
            recovery.leave(NoReplay.MARKED_LOOP(cause=plan.reason))
    elif plan.restore is Restore.ROLLBACK and recovery.keeps_survivors:
        if log.rank().begins_loop():
            recovery = Rollback(lambda: _own_save(), NotWarm.ROLLS_BACK(cause=plan.reason))
        session.fall_back(NoReplay.NO_REPLICA(cause=plan.reason))
    elif plan.takes_snapshots and recovery is session:
        recovery = ReplayWithSnapshots(lambda: _own_save())


def fall_back(obstacle: Obstacle) -> None:
    """Disable recovery in place and log ``obstacle``, so that a failure restarts the script.

    If it is called before ``init_process_group``, torch's own process groups are used.
    """
    if _observed.front is Front.NONE:  # a single rank has no session that would report the reason
        _observe(front=Front.FRAMEWORK)
    recovery.fall_back(obstacle)


def is_resuming() -> bool:
    """Return whether this process is on its way to a ``resume_point``, without ending a rehearsal."""
    if isinstance(recovery, Rollback) and recovery.is_rehearsing:
        return True
    return is_rehearsing() or recovery.resume_point() is not None


def expected_position() -> Any:
    """Return the position of the ``resume_point``, or None. A rehearsal gets an earlier one of the same ranks."""
    recording = session.recording or replay_if_rehearsing()
    if recording is not None:
        return recording.position
    point = recovery.resume_point()
    return None if point is None else point.position


def move_goal(position: Any) -> ResumePoint:
    """Say where the selected snapshot lies in this start's data, and return the ``resume_point`` from now on.

    That of a process which joins survivors stays as it is.
    """
    if isinstance(recovery, Rollback | ReplayWithSnapshots):
        recovery.move_goal(position)
    point = recovery.resume_point()
    assert point is not None
    return point


def as_on_first_rank(value: T) -> T:
    """Return rank 0's ``value``. All ranks call this on their way to a snapshot, and no later process needs to."""
    assert isinstance(recovery, Rollback | ReplayWithSnapshots)
    assert recovery.training is not None
    return recovery.training.agree(value, itemgetter(0))


def is_rehearsing() -> bool:
    """Return whether this is a standby process that runs the script's setup for a replay, before any rank is lost."""
    return session.is_rehearsing


def note_input(value: object) -> None:
    """Offer what the present step computes on, so that a rehearsal can get a copy from ``dry_inputs``."""
    if (loop := session.active_loop) is not None:
        loop.recorder.note_input(value)


def dry_inputs() -> Iterator[Any]:
    """Yield the input of each dry step of a rehearsal. From now on, its collectives complete as after ``steer``."""
    return session.dry_inputs()


def is_replaying() -> bool:
    """Return whether this process is replaying a step that the lost rank had finished, including its files."""
    return (loop := session.active_loop) is not None and loop.is_replaying


def has_rewound_logs() -> bool:
    """Return whether this process has rewound a log file, so that replayed steps must log again."""
    return session.logs is not None and session.logs.were_rewound
