"""Reconstructs the settings of a job whose checkpoints have no record of them, from the state that it saved."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any, Final

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from distroml.runtime.training.loop.lr_scheduling import schedulers_in
from distroml.runtime.worker.startup.settings.record import (
    Options,
    SchedulerSettings,
    differing,
)
from distroml.runtime.worker.startup.settings.rescheduling import scheduled_options

_FROM_ARGUMENTS: Final = (
    "base_lrs",
    "min_lrs",
    "max_lrs",
    "total_size",
    "step_ratio",
    "schedule_phases",
)
"""The attributes in which torch's schedulers store their arguments under different names."""
_NEVER_TRAINED: Final = ("initial_lr", "max_lr", "min_lr")
_USUAL_OPTIONS: Final = ("lr", "weight_decay", "momentum", "betas", "eps")
"""The options that are always settings. A third-party optimizer may store its progress in the others."""


def group_as_built(
    saved: Options, now: Options, schedulers: Sequence[Any], *, is_written: bool, may_count: bool
) -> tuple[Options, list[str]]:
    """Return the options that a saved parameter group began with, and the names of those for which that is unknown.

    An unknown option is given its value in ``now``, so that it counts as unchanged.

    Args:
        schedulers: those of its optimizer.
        is_written: the user's code may assign to parameter groups.
        may_count: the optimizer may keep its progress in them.
    """
    built, unknown = dict(saved), []
    # A third-party scheduler may set any option, and stores the old peak rate where it cannot be changed.
    has_foreign = not all(isinstance(scheduler, LRScheduler) for scheduler in schedulers)
    is_written |= has_foreign
    for option in differing(saved, now):
        if option not in saved or (option in _NEVER_TRAINED and not has_foreign):
            continue
        if option in scheduled_options(saved) or (may_count and option not in _USUAL_OPTIONS):
            built[option] = now[option]
        elif is_written or (option == "lr" and _may_have_moved(saved, now, schedulers)):
            built[option] = now[option]
            unknown.append(option)
    return built, unknown


def scheduler_as_built(
    scheduler: Any, saved: SchedulerSettings, now: SchedulerSettings
) -> SchedulerSettings:
    """Return the state that a saved scheduler began with: its own arguments, and the progress of a new one."""
    states = []
    for part, before, state in zip(schedulers_in(scheduler), saved.states, now.states, strict=True):
        arguments = {*inspect.signature(type(part)).parameters, *_FROM_ARGUMENTS} - {"last_epoch"}
        if not hasattr(part, "base_lrs") and not type(part).__module__.startswith("torch."):
            arguments = set()  # it may keep its progress under their names
        states.append(state | {key: before[key] for key in before if key.lstrip("_") in arguments})
    return SchedulerSettings(now.kinds, states)


def _may_have_moved(saved: Options, now: Options, schedulers: Sequence[Any]) -> bool:
    """Return whether a scheduler may have made the saved rate out of the present one. On a plateau it only falls."""
    return any(
        not isinstance(scheduler, ReduceLROnPlateau) or saved["lr"] < now["lr"]
        for scheduler in schedulers
    )
