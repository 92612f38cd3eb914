"""A script's explicit reports: ``distroml.log``, ``distroml.saved``, and the calls of recovering loops.

Runs in the script's process, and needs no torch.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import TYPE_CHECKING, SupportsFloat, SupportsIndex

from msgspec.structs import asdict

from distroml.common.text.losses import NOT_IN_PLACE
from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.training.communication.metrics import as_metrics

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.rank import Rank
    from distroml.runtime.script.inside.injected.sources import Sources
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder

LAST_STEP = 2**53
MAX_REASON_BYTES = 430
"""The limit that lets an obstacle fit into one line of the pipe, even if every character is escaped."""


def log(
    values: Mapping[str, SupportsFloat] | None = None,
    /,
    step: SupportsIndex | None = None,
    **more: SupportsFloat,
) -> None:
    """Record metrics of this rank, such as ``log(loss=loss)`` or ``log({"val/loss": 0.3}, step=100)``.

    Under plain python or torchrun they are checked and dropped, so the script runs anywhere.

    Args:
        step: by default the number of steps that the optimizer has made.

    Raises:
        DistroMLError: a value is not one number, or the step is not a non-negative integer.
    """
    metrics = as_metrics(values, "distroml.log") | as_metrics(more, "distroml.log")
    number = None if step is None else _checked(step)
    if (rank := this_rank()) is not None:
        rank.log(metrics, number)


def saved() -> None:
    """Declare that a save is complete: a restart finds the working directory as it is now, until the next call.

    Call it after each save, on any rank, once all ranks have written their files. Outside of a script's job it does nothing.
    """
    if (rank := this_rank()) is not None:
        rank.saved()


def count_steps(completed: Callable[[], int] | None) -> None:
    """Let the script's loop count steps instead of the optimizer hooks, or stop that with None.

    Metrics are then attributed to the step that ``completed()`` returns.
    """
    if (rank := this_rank()) is not None:
        rank.own_count = completed


def fall_back(obstacle: Obstacle) -> None:
    """Report that recovery in place is disabled, so that a failure will restart the script."""
    if (rank := this_rank()) is not None:
        rank.falls_back(for_pipe(obstacle))
    else:
        print(f"distroml: {NOT_IN_PLACE}: {obstacle}", file=sys.stderr)


def at_risk(source: str, obstacle: Obstacle | None) -> None:
    """Report why a failure would currently restart this script. Unlike ``fall_back``, this is not final.

    It replaces the last report of ``source``, and None withdraws that. Only the oldest active report reaches the worker,
    and only when it changes, so any rank may call this in each step.
    """
    if (rank := this_rank()) is not None:
        rank.at_risk(source, for_pipe(obstacle) if obstacle else None)


def for_pipe(obstacle: Obstacle) -> dict[str, str]:
    """Return the fields of an obstacle, short enough for one line of the pipe."""
    return asdict(obstacle.shortened(MAX_REASON_BYTES))


def observed(front: str, name: str, sharding: str) -> None:
    """Report the fields of ``script_plan.Observed``, from which the worker derives the plan that this rank follows."""
    if (rank := this_rank()) is not None:
        rank.tell("Observes", front, name, sharding)


def caught_up() -> None:
    """Report that this process is at a step boundary with the job's state.

    In a newcomer, this undoes the changes that its setup made to existing files.
    """
    if (rank := this_rank()) is not None:
        rank.caught_up()


def has_saved() -> bool:
    """Return whether this rank has written a checkpoint that ``keep_saves`` would wait for."""
    return (rank := this_rank()) is not None and rank.has_saved()


def is_saving_in_background() -> bool:
    """Return whether a save of this rank is still being written beside its training."""
    return (rank := this_rank()) is not None and rank.is_saving_in_background()


def keep_saves() -> None:
    """Wait until the files that this rank saved in the last step would survive the loss of its node.

    Call it between two steps.
    """
    if (rank := this_rank()) is not None:
        rank.keep_saves()


def step_committed() -> None:
    """Report that no ``distroml.elastic`` rank will repeat this step, so its saves are complete."""
    if (rank := this_rank()) is not None:
        rank.step_committed()


def loop_ended() -> None:
    """Report that the loop has finished, and that no more ``step_committed`` calls follow."""
    if (rank := this_rank()) is not None:
        rank.loop_ended()


def takes_snapshots() -> bool:
    """Return whether this process is a rank of a job, and has the hooks for memory snapshots."""
    return (rank := this_rank()) is not None and rank.takes_snapshots


def steps_of(optimizers: Iterable[object]) -> int:
    """Return the steps that optimizers have counted, including those of a checkpoint, or 0 if they count none."""
    rank = this_rank()
    return 0 if rank is None else max((rank.steps_of(item) or 0 for item in optimizers), default=0)


def begins_loop() -> bool:
    """Announce a loop that restarts from memory, and return whether this process ``takes_snapshots``."""
    if (rank := this_rank()) is None or not rank.takes_snapshots:
        return False
    rank.begins_loop()
    return True


def undo_log(generation: int) -> Recorder | None:
    """Return the recorder of this rank's changes to files, or None if it has none."""
    return None if (rank := this_rank()) is None else rank.undo_log(generation)


def has_undo_log() -> bool:
    """Return whether this rank's files go back with its memory snapshots."""
    return (rank := this_rank()) is not None and rank.has_undo_log


def loop_resumes(step: int) -> None:
    """Report the step at which a loop that restarts from memory starts or resumes."""
    if (rank := this_rank()) is not None:
        rank.loop_resumes(step)


def tell_drill(kind: str, text: str = "") -> None:
    """Record the outcome of a rollback if this run is a drill's. ``local_cluster.drill.records`` has the kinds."""
    if tell := getattr(this_rank(), "tell_drill", None):
        tell(kind, text)


def loop_stepped(step: int) -> None:
    """Report that a loop that restarts from memory has completed ``step`` steps."""
    if (rank := this_rank()) is not None:
        rank.loop_stepped(step)


def await_saves() -> None:
    """Wait until a restart would find what this rank has saved in its completed steps."""
    if (rank := this_rank()) is not None:
        rank.await_saves()


def snapshot_taken(every: int, rereading_s: float, *, is_estimate: bool) -> None:
    """Report a memory snapshot, the steps until the next, and how long a restart would read data to reach it."""
    if (rank := this_rank()) is not None:
        rank.snapshot_taken(every, rereading_s, is_estimate=is_estimate)


def is_at_risk(*but_for: str) -> bool:
    """Return whether an ``at_risk`` report of any other source is still active."""
    return (rank := this_rank()) is not None and rank.is_at_risk(*but_for)


def sources() -> Sources | None:
    """Return the user's files as this process has read them, or None if nobody can edit them."""
    return None if (rank := this_rank()) is None else rank.sources


def file_of(frame: FrameType) -> str:
    """Return the name that ``sources`` has for a frame's file, or an empty string."""
    return known.name_of(frame.f_code.co_filename) if (known := sources()) else ""


def unseen() -> AbstractContextManager[None]:
    """Return a block for work on DistroML's own files, which the hooks on the script's files pass over."""
    callers = sys.modules.get("_distroml_inside.callers")
    return nullcontext() if callers is None else callers.Unseen()


def _checked(step: SupportsIndex) -> int:
    try:
        if 0 <= (number := operator.index(step)) <= LAST_STEP:
            return number
    except TypeError:
        pass
    raise DistroMLError(
        f"distroml.log was given step={step!r}; a step must be a non-negative integer."
    )


def this_rank() -> Rank | None:
    """Return the hooks of this process, or None if no worker has started it."""
    rank: Rank | None = getattr(sys.modules.get("_distroml_inside.rank"), "current", None)
    return rank
