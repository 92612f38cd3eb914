"""Applies a new job's changed settings to a restored optimizer and its schedulers, preserving their progress."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.training.loop.lr_scheduling import schedulers_in
from distroml.runtime.training.state import lr_schedule
from distroml.runtime.training.state.values.plain_values import Aside, from_plain
from distroml.runtime.worker.startup.settings.record import (
    Options,
    SchedulerSettings,
    differing,
    groups_of,
)

SAME_RATE: Final = 1e-6
"""The relative tolerance for learning rates that differ only by rounding, as in a tensor or on another host."""
_OF_SCHEDULERS: Final = ("initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum")
"""The options that torch's schedulers add to a parameter group."""


class FirstState:
    """A copy of a scheduler's state before its first step."""

    def __init__(self, scheduler: Any) -> None:
        aside = Aside()
        self._parts = [lr_schedule.dump(part, aside) for part in schedulers_in(scheduler)]
        self._tensors = copy.deepcopy(aside.tensors)

    def rewind(self, scheduler: Any) -> None:
        """Reset ``scheduler`` to its initial state."""
        lr_schedule.load(scheduler, self._parts[0], copy.deepcopy(self._tensors))

    def assign(self, scheduler: Any, keys_by_part: Sequence[Sequence[str]]) -> None:
        """Reset selected state keys of a scheduler and its nested schedulers to their initial values.

        ``keys_by_part`` has one list of keys per scheduler.
        """
        parts = zip(schedulers_in(scheduler), self._parts, keys_by_part, strict=True)
        for part, plain, keys in parts:
            first, state = from_plain(plain, copy.deepcopy(self._tensors)), part.state_dict()
            for key in keys:
                is_by_group = key.endswith(("lr", "lrs")) and isinstance(state.get(key), list)
                added_groups = state[key][len(first[key]) :] if is_by_group else None
                state[key] = first[key] + added_groups if added_groups else first[key]
            part.load_state_dict(state)


@dataclass(frozen=True)
class Schedule:
    """One of an optimizer's schedulers, after the checkpoint was loaded."""

    scheduler: Any
    first: FirstState
    before: SchedulerSettings | None
    """The other job's settings, or None if it used a different scheduler, so that this one has no progress."""
    now: SchedulerSettings
    position: int | None
    """The number of times that the scheduler would have been stepped by now, or None if unknown."""

    @property
    def changed_keys(self) -> list[list[str]]:
        before = self.before.states if self.before else [{}] * len(self.now.states)
        return list(map(differing, before, self.now.states))

    @property
    def can_replay(self) -> bool:
        """Whether the scheduler's rates depend only on its position."""
        parts = schedulers_in(self.scheduler)
        has_plateau = any(isinstance(part, ReduceLROnPlateau) for part in parts)
        return self.position is not None and not has_plateau


def scheduled_options(group: Options) -> set[str]:
    """Return the options of a parameter group that a scheduler of torch computes."""
    cycled = {"momentum", "betas"} if "max_momentum" in group else set()
    return cycled | {"lr"} if "initial_lr" in group else cycled


def apply_changes(
    optimizer: Optimizer,
    before: Sequence[Options],
    now: Sequence[Options],
    schedules: Sequence[Schedule],
    *,
    starts_over: bool,
) -> None:
    """Update a restored optimizer and its schedulers with the settings that this job changes.

    ``before`` and ``now`` are the initial parameter group options of the other job and of this one.

    Args:
        starts_over: the optimizer or its schedulers were replaced, so the restored rates mean nothing.
    """
    groups = list(zip(groups_of(optimizer), before, now, strict=False))
    changed = {option for _, old, new in groups for option in differing(old, new)}
    is_rescheduled = starts_over or not changed.isdisjoint(("lr", *_OF_SCHEDULERS))
    is_rescheduled |= any(any(schedule.changed_keys) for schedule in schedules)
    has_all_groups = len(groups_of(optimizer)) == len(now)
    replayed = [schedule for schedule in schedules if schedule.can_replay and has_all_groups]
    rewinds = starts_over or (is_rescheduled and 0 < len(replayed) == len(schedules))
    for group, old, new in groups:
        for option, value in _new_options(group, old, new, rewinds=rewinds).items():
            group[option] = _like(group.get(option), value)
        for option in set(_OF_SCHEDULERS) - new.keys() if starts_over else ():
            group.pop(option, None)
    if not changed.isdisjoint(("fused", "capturable")):
        _move_step_counts(optimizer)
    for schedule in schedules:
        if rewinds:
            schedule.first.rewind(schedule.scheduler)
        elif any(schedule.changed_keys):
            schedule.first.assign(schedule.scheduler, schedule.changed_keys)
    if rewinds:
        _replay(replayed)


def follow_functions(scheduler: Any) -> None:
    """Compute the next rates of a ``LambdaLR`` again: its functions are not part of any state, and may have changed."""
    for part in schedulers_in(scheduler):
        if type(part) is not LambdaLR or part.last_epoch < 0:
            continue
        groups, last = part.optimizer.param_groups, part.get_last_lr()
        is_in_charge = [group["lr"] for group in groups] == last
        # Other callables have their attributes in the state, and may count their calls.
        kinds = FunctionType | MethodType | partial
        if is_in_charge and all(isinstance(function, kinds) for function in part.lr_lambdas):
            for index, (group, function) in enumerate(zip(groups, part.lr_lambdas, strict=False)):
                rate = part.base_lrs[index] * function(part.last_epoch)
                if not math.isclose(rate, group["lr"], rel_tol=SAME_RATE):
                    group["lr"], last[index] = _like(group["lr"], rate), rate


def _new_options(group: Options, old: Options, new: Options, *, rewinds: bool) -> Options:
    options = {option: new[option] for option in differing(old, new)}
    if rewinds:
        return options | {key: new[key] for key in new.keys() & {"lr", *scheduled_options(group)}}
    old_peak, new_peak = (built.get("initial_lr", built.get("lr")) for built in (old, new))
    if old_peak == new_peak:
        options.pop("lr", None)
    elif isinstance(old_peak, int | float) and isinstance(new_peak, int | float) and old_peak:
        # Preserve the factor by which a plateau scheduler or user code has scaled the rate.
        options["lr"] = new_peak * (float(group["lr"]) / old_peak)
    return options


def _like(present: Any, value: Any) -> Any:
    """Return ``value`` in the form of ``present``. A tensor is changed in place, since compiled steps refer to it."""
    if isinstance(present, Tensor) and value is not None:
        return present.copy_(value if isinstance(value, Tensor) else present.new_tensor(value))
    if isinstance(present, tuple) and isinstance(value, list):
        return tuple(map(_like, present, value) if len(present) == len(value) else value)
    return copy.deepcopy(value)


def _move_step_counts(optimizer: Optimizer) -> None:
    """Put the counts of steps on the device, where fused kernels read them. Loading went by the saved options."""
    for group in optimizer.param_groups:
        if group.get("fused") or group.get("capturable"):
            for parameter in optimizer.state.keys() & group["params"]:
                slots = optimizer.state[parameter]
                if isinstance(slots.get("step"), Tensor):
                    slots["step"] = slots["step"].to(parameter.device)


def _replay(schedules: Sequence[Schedule]) -> None:
    """Step new schedulers to their positions. Most compute each rate from the one before, so there is no shortcut."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch misses the optimizer's steps
        for step in range(max((schedule.position or 0 for schedule in schedules), default=0)):
            start_progress.advanced()
            for schedule in schedules:
                if step < (schedule.position or 0):
                    _step(schedule)


def _step(schedule: Schedule) -> None:
    try:
        schedule.scheduler.step()
    except ValueError as error:
        raise InvalidSpec(
            f"init_from: this job's {schedule.now.kinds[0]} does not reach step {schedule.position}, where the run continues "
            f"({error}). Let it cover the whole run, or start a new stage with init_from.weights_only.",
            field="init_from",
        ) from error
