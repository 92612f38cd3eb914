"""Continues another job's run with this job's settings.

The changes are made while that job's checkpoint is loaded, without any other rank, and follow from the checkpoint and from what this
process has built. So loading it again gives the same state. The job's own checkpoints and its other ranks have the changes already.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from torch.optim import Optimizer

from distroml.common import step_ranges
from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.user_code import CODE_VALUE, loaded
from distroml.runtime.training.frameworks.arrays.optimizer import ArrayOptimizer, matching_slots
from distroml.runtime.training.loop import lr_scheduling
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.state.values.stateful import has_state_dict
from distroml.runtime.training.strategies.asynchronous.local_sgd.private_state import WORKER_PREFIX
from distroml.runtime.worker.startup.settings import notices, record, replacement, unrecorded
from distroml.runtime.worker.startup.settings.record import ATTRIBUTE, Options, Settings
from distroml.runtime.worker.startup.settings.replacement import OPTIMIZER, SCHEDULER, InitialState
from distroml.runtime.worker.startup.settings.rescheduling import (
    FirstState,
    Schedule,
    apply_changes,
    follow_functions,
)
from distroml.runtime.worker.startup.settings.user_source import may_mention

_WRITES_OPTIONS: Final = r"param_groups(?!\[\w+\]\[.\w+.\][,)}:\n])"
"""Matches any use of parameter groups but the plain reading of one option, as for a metric."""


@dataclass(frozen=True)
class InitialSetup:
    """A copy of a job's initial settings, optimizers and schedulers.

    The process may have to load the other job's checkpoint again after it has trained.
    """

    settings: Settings
    optimizers: InitialState
    schedulers: InitialState
    defaults: dict[str, list[str]]
    """The names of each optimizer's options."""
    first_states: dict[str, FirstState]
    has_arrays: bool
    """Whether the optimizer is one of JAX or Keras."""

    @classmethod
    def of(cls, settings: Settings, strategy: Strategy, fresh: TrainState) -> InitialSetup:
        optimizers = record.all_optimizers(strategy.adapter, fresh)
        schedulers = record.all_schedulers(strategy.adapter, fresh)
        blob = strategy.serialize_state(fresh)
        return cls(
            settings,
            InitialState.of(OPTIMIZER, optimizers, blob),
            InitialState.of(SCHEDULER, schedulers, blob),
            {name: _option_names(optimizer) for name, optimizer in optimizers.items()},
            {name: FirstState(scheduler) for name, scheduler in schedulers.items()},
            isinstance(fresh.optimizer, ArrayOptimizer),
        )


class Continuation:
    """Adapts another job's checkpoint to this job's settings. Restore ``blob``, and then call ``apply``.

    Args:
        own: this job's initial settings, optimizers and schedulers.
        saved: the checkpoint, or the unsharded part of a sharded one.
        say: writes a line to the job's log.

    Raises:
        InvalidSpec: the job has a different optimizer that cannot start in the middle of a run.
    """

    def __init__(self, own: InitialSetup, saved: StateBlob, say: Callable[[str], None]) -> None:
        self._own, self._say = own, say
        self._before, self._now = record.settings_in(saved.values), own.settings
        self._saved_schedulers = own.schedulers.saved_in(saved)
        has_same_fields = self._before is not None and self._before.fields == self._now.fields
        self._is_unchanged = (
            has_same_fields and saved.values.get(CODE_VALUE, {}) == loaded().sources
        )
        self._has_new_optimizers = False
        self._regrouped: set[str] = set()
        """The optimizers that have to keep the checkpoint's parameter groups."""
        self._has_new_schedulers = self._schedulers_differ()
        self.blob = self._with_own_optimizers(saved)
        if self._has_new_schedulers:
            self.blob = own.schedulers.put_into(self.blob)

    def needs(self, name: str) -> bool:
        """Return whether to load the checkpoint tensor ``name``. The state of a replaced optimizer is skipped."""
        is_slot = self._own.optimizers.has_tensor(name) or name.startswith(WORKER_PREFIX)
        return not (self._has_new_optimizers and is_slot)

    def apply(self, strategy: Strategy, run: Run) -> None:
        """Apply this job's changed settings to the restored run."""
        adapter, state = strategy.adapter, run.state
        if self._has_new_schedulers:
            run.control.schedules_itself = False  # the step loop finds out again
        restored = record.settings_of(strategy.spec, adapter, state)
        optimizers = record.all_optimizers(adapter, state)
        schedulers = record.all_schedulers(adapter, state)
        for name, optimizer in optimizers.items():
            if name not in self._now.optimizers or name in self._regrouped:
                continue
            schedules = [
                self._schedule(key, scheduler, restored, adapter, run)
                for key, scheduler in schedulers.items()
                if key in self._now.schedulers and _owner(scheduler, optimizers) is optimizer
            ]
            self._apply_to(name, optimizer, schedules, adapter)
        if self._before is not None and not self._is_unchanged:
            self._apply_to_helpers(self._before, restored, record.helpers_of(adapter, state))

    # --- before the state is restored --------------------------------------------------------------------------

    def _schedulers_differ(self) -> bool:
        if self._before is not None:
            before, now = (
                {name: scheduler.kinds for name, scheduler in settings.schedulers.items()}
                for settings in (self._before, self._now)
            )
            return before != now
        saved, own = self._saved_schedulers, self._own.schedulers.fresh
        return saved.keys() != own.keys() or any(
            replacement.is_other_scheduler(saved[name], own[name], self._now.schedulers[name].kinds)
            for name in own
        )

    def _with_own_optimizers(self, blob: StateBlob) -> StateBlob:
        unused = self._own.optimizers
        saved, own = unused.saved_in(blob), unused.fresh
        if self._own.has_arrays:
            is_other = (fitted := self._with_matching_slots(blob)) is None
            blob = fitted or blob
        else:
            is_other = self._optimizers_differ(saved, own)
        regrouped = {
            name for name in own if replacement.has_other_groups(saved.get(name), own[name])
        }
        if not is_other and not regrouped:
            return blob
        if unused.can_replace:
            self._has_new_optimizers = True
            self._say(
                notices.NEW_ARRAY_OPTIMIZER if self._own.has_arrays else notices.NEW_OPTIMIZER
            )
            return unused.put_into(blob)
        if is_other:
            changes = notices.suspects(self._before, self._now)
            raise InvalidSpec(f"{notices.OPTIMIZER_CANNOT_BEGIN} {changes}", field="init_from")
        self._regrouped = regrouped
        self._say(notices.KEEPS_GROUPS)
        return blob

    def _optimizers_differ(self, saved: Mapping[str, Any], own: Mapping[str, Any]) -> bool:
        before, now = self._before, self._now
        if any(not name.startswith(ATTRIBUTE) for name in saved.keys() ^ own.keys()):
            return True
        if any(replacement.lacks_slots(saved.get(name), own[name]) for name in own):
            return True
        if before is None:
            return bool(now.variant) or any(
                replacement.has_other_options(saved.get(name), defaults)
                for name, defaults in self._own.defaults.items()
            )
        return before.variant != now.variant or any(
            before.optimizers.get(name, optimizer).kind != optimizer.kind
            for name, optimizer in now.optimizers.items()
        )

    def _with_matching_slots(self, blob: StateBlob) -> StateBlob | None:
        """Return the checkpoint with its slots under the names of this job's optimizer, or None if they do not fit."""
        unused = self._own.optimizers
        saved = {name: slot for name, slot in blob.tensors.items() if unused.has_tensor(name)}
        if (sources := matching_slots(saved, unused.blob.tensors)) is None:
            return None
        if saved.keys() == unused.blob.tensors.keys() == sources.keys():
            return blob
        fitted = unused.put_into(blob)
        fitted.tensors.update({name: saved[source] for name, source in sources.items()})
        return fitted

    # --- afterwards --------------------------------------------------------------------------------------------

    def _apply_to(
        self, name: str, optimizer: Optimizer, schedules: list[Schedule], adapter: object
    ) -> None:
        restored, now = record.options_of(optimizer), self._now.optimizers[name].groups
        if self._has_new_optimizers:
            before = now
        elif self._before is not None:
            before = self._before.optimizers.get(name, self._now.optimizers[name]).groups
        else:
            before = self._unrecorded_groups(optimizer, now, schedules, adapter)
        starts_over = self._has_new_optimizers or self._has_new_schedulers
        apply_changes(optimizer, before, now, schedules, starts_over=starts_over)
        for schedule in schedules:
            if starts_over and not schedule.can_replay:
                self._say(notices.of_new_schedule(schedule.now.kinds[0]))
        if not self._is_unchanged:
            for schedule in schedules:
                follow_functions(schedule.scheduler)
        for line in notices.of_options(name, restored, record.options_of(optimizer), len(now)):
            self._say(line)

    def _unrecorded_groups(
        self, optimizer: Optimizer, now: list[Options], schedules: list[Schedule], adapter: object
    ) -> list[Options]:
        if self._own.has_arrays:
            return record.options_of(optimizer)
        schedulers = [schedule.scheduler for schedule in schedules]
        schedulers += [
            helper
            for helper in vars(adapter).values()
            if getattr(helper, "__dict__", {}).get("optimizer") is optimizer
            and has_state_dict(helper)
        ]
        is_written = may_mention(adapter, _WRITES_OPTIONS)
        may_count = not type(optimizer).__module__.startswith("torch.")
        groups = []
        unknown: dict[str, tuple[Any, Any]] = {}
        for saved, new in zip(record.options_of(optimizer), now, strict=False):
            built, options = unrecorded.group_as_built(
                saved, new, schedulers, is_written=is_written, may_count=may_count
            )
            groups.append(built)
            unknown |= {option: (saved[option], new[option]) for option in options}
        for option, (kept, asked) in unknown.items():
            if not option.endswith("lr") or not self._has_new_schedulers:
                self._say(notices.of_unknown_option(option, kept, asked))
        return groups

    def _schedule(
        self, name: str, scheduler: Any, restored: Settings, adapter: object, run: Run
    ) -> Schedule:
        now = self._now.schedulers[name]
        if self._has_new_schedulers:
            before = None
        elif self._before is not None:
            before = self._before.schedulers[name]
        else:
            before = unrecorded.scheduler_as_built(scheduler, restored.schedulers[name], now)
        is_users = name.startswith(ATTRIBUTE) or run.control.schedules_itself
        if is_users or lr_scheduling.is_stepped_by(adapter, run.state.scheduler):
            position = _position_in(self._saved_schedulers.get(name), scheduler)
        else:
            skipped = step_ranges.until(run.control.skips, run.state.step)
            position = run.state.step - step_ranges.count(skipped)
        return Schedule(scheduler, self._own.first_states[name], before, now, position)

    def _apply_to_helpers(
        self, before: Settings, restored: Settings, helpers: Mapping[str, Any]
    ) -> None:
        """Apply changed settings, such as an EMA's decay, to the adapter's stateful helpers, unless training modified
        them.
        """
        for path in record.differing(before.values, self._now.values):
            owner, _, key = path.rpartition(".")
            is_constant = path in before.values and restored.values.get(path) == before.values[path]
            if owner in helpers and is_constant:
                helper, value = helpers[owner], self._now.values[path]
                helper.load_state_dict({**helper.state_dict(), key: copy.copy(value)})
                self._say(notices.of_value(path, before.values[path], value))


def _option_names(optimizer: Optimizer) -> list[str]:
    defaults = getattr(optimizer, "defaults", {})
    return [name for group in optimizer.param_groups[:1] for name in group if name in defaults]


def _owner(scheduler: Any, optimizers: Mapping[str, Optimizer]) -> Optimizer:
    """Return the optimizer whose rates a scheduler sets, which may wrap the one that it knows; else the first."""
    groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
    owners = (optimizer for optimizer in optimizers.values() if optimizer.param_groups is groups)
    return next(owners, next(iter(optimizers.values())))


def _position_in(saved: Any, scheduler: Any) -> int | None:
    """Return how often the user's code has stepped a saved scheduler, if steps without arguments can repeat that."""
    position = saved.get("last_epoch") if isinstance(saved, dict) else None
    steps_as_usual = getattr(getattr(scheduler, "step", None), "__module__", "").startswith(
        "torch."
    )
    return position if type(position) is int and steps_as_usual else None
