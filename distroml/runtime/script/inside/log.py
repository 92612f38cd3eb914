"""A script's explicit reports: ``distroml.log``, ``distroml.saved``, and the way to its ``Rank``.

Runs in the script's process, and needs no torch.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import TYPE_CHECKING, SupportsFloat, SupportsIndex, cast

from msgspec.structs import asdict

from distroml.common.text.losses import NOT_IN_PLACE
from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.training.communication.metrics import as_metrics

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.rank import Rank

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
    rank().log(metrics, None if step is None else _checked(step))


def saved() -> None:
    """Declare that a save is complete: a restart finds the working directory as it is now, until the next call.

    Call it after each save, on any rank, once all ranks have written their files. Outside of a script's job it does nothing.
    """
    rank().saved()


def fall_back(obstacle: Obstacle) -> None:
    """Report that recovery in place is disabled, so that a failure will restart the script."""
    if rank():
        rank().falls_back(for_pipe(obstacle))
    else:
        print(f"distroml: {NOT_IN_PLACE}: {obstacle}", file=sys.stderr)


def at_risk(source: str, obstacle: Obstacle | None) -> None:
    """Report why a failure would currently restart this script. Unlike ``fall_back``, this is not final.

    It replaces the last report of ``source``, and None withdraws that. Only the oldest active report reaches the worker,
    and only when it changes, so any rank may call this in each step.
    """
    rank().at_risk(source, for_pipe(obstacle) if obstacle else None)


def for_pipe(obstacle: Obstacle) -> dict[str, str]:
    """Return the fields of an obstacle, short enough for one line of the pipe."""
    return asdict(obstacle.shortened(MAX_REASON_BYTES))


def file_of(frame: FrameType) -> str:
    """Return the name that ``Rank.sources`` has for a frame's file, or an empty string."""
    return known.name_of(frame.f_code.co_filename) if (known := rank().sources) else ""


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


class _NoRank:
    """The ``Rank`` of a process that no worker has started. Reports go nowhere, and each question gets None."""

    takes_snapshots = has_undo_log = has_stored_marks = is_watched = sources = rehearsal = None

    def __bool__(self) -> bool:
        return False

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_, **__: None


_NO_RANK = cast("Rank", _NoRank())


def rank() -> Rank:
    """Return the hooks of this process, through which it reports to its worker. They are false if there is none."""
    return getattr(sys.modules.get("_distroml_inside.rank"), "current", None) or _NO_RANK
