"""The extra copies that a health check needs to repeat a step without changing its result.

A step's own undo log is enough for a recovery, which reads its batches again and may lose worker-local values. A step
that is repeated on healthy ranks must restore the batches and those values too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.device import CPU, has_room
from distroml.runtime.training.health.repeats.kept import ValueBackup, is_restorable
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.places import Places, places_of
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.state.values.variables import native
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.observer import StepObserver
from distroml.runtime.training.step.undo.log import Restore, UndoLog
from distroml.runtime.training.step.undo.state_copy import copy_state

MAX_CHEAP_ITEMS = 64


class StepBackups(StepObserver):
    """Holds the backup of the current step, if a check has made one, and adds it to each attempt's undo log."""

    def __init__(self, runner: StepRunner, run: Run) -> None:
        self._strategy, self._context, self._run = runner.strategy, runner.context, run
        self.current: StepBackup | None = None

    def take_precaution(self, shards: Sequence[LocalBatch]) -> None:
        """Make a cheap backup, in case the next step turns out to need a repeat."""
        self.current = StepBackup(
            self._strategy, self._context, self._run, shards, is_planned=False
        )

    def plan(self, shards: Sequence[LocalBatch]) -> StepBackup:
        """Return a full backup, for a step that is certain to be rolled back. It is made once per step."""
        if self.current is None or not self.current.is_planned:
            self.current = StepBackup(
                self._strategy, self._context, self._run, shards, is_planned=True
            )
        return self.current

    def clear(self) -> None:
        self.current = None

    def before_attempt(self, undo: UndoLog) -> None:
        if self.current is not None:
            self.current.add_to(undo)

    def before_skip(self, save: Callable[[], None]) -> None:
        self.clear()

    def after_finish(self) -> None:
        self.clear()

    def close(self) -> None:
        self.clear()


class StepBackup:
    """Copies of a step's batches and of the worker's own values, from before the step.

    Args:
        is_planned: whether a rollback is certain. Logged values, and weights that user code may change, are then copied too.
    """

    def __init__(
        self,
        strategy: Strategy,
        context: StepContext,
        run: Run,
        shards: Sequence[LocalBatch],
        *,
        is_planned: bool,
    ) -> None:
        self.is_planned = is_planned
        self.attributes: set[tuple[int, object]] = set()
        """The worker's own attributes that are certain to be restored, as pairs of their owner's id and their name."""
        self.is_batch_used_up = False
        """Whether a batch holds an iterator, which cannot be restored."""
        self.restore_variables: Restore | None = None
        """A callback that undoes the changes that only a comparison of all variables finds."""
        self._restore_weights: Restore | None = None
        self._device = context.dist.device
        self._kept = ValueBackup(self._device)
        if strategy.adapter.spec.entrypoint is None:
            return
        self._kept.add([shard.batch for shard in shards])
        self.is_batch_used_up = self._kept.has_iterator
        if run.control.schedules_itself:
            self._kept.add([run.state.scheduler])
        self._copy_own_values(run.state, is_planned=is_planned)
        if is_planned:
            self._copy_weights(strategy, context, run.state)

    def add_to(self, undo: UndoLog) -> None:
        if self.restore_variables is not None:
            undo.push(self.restore_variables)
        undo.push(self._kept.put_back)
        if self._restore_weights is not None:
            undo.cover_weights(self._restore_weights)

    def _copy_weights(self, strategy: Strategy, context: StepContext, state: TrainState) -> None:
        adapter, is_whole, on_cpu = (
            strategy.adapter,
            not strategy.shards_optimizers,
            self._device == CPU,
        )
        may_update_early = is_whole and has_own_step(adapter) and restores_in_place(adapter)
        # If the copy would exhaust the device, the first step that updates early is recovered like a failure.
        if may_update_early and has_room(self._device, _size_bytes(state)):
            self._restore_weights = copy_state(adapter, state)
        # An accelerator has no memory to spare for this copy. After the first step there, a step that changes weights
        # is known to do so, and copies them itself.
        keeps_weights = strategy.keeps_whole_model and (on_cpu or not context.has_stepped)
        if keeps_weights:
            context.follow_the_model()
            self._kept.add_weights(context.trained.names)
            if on_cpu and not context.has_stepped and arithmetic_flags.checks_spare_state():
                self._kept.add_weights(
                    weight for weight in state.model.parameters() if not weight.requires_grad
                )
        if not is_whole or (keeps_weights and not has_own_step(adapter)):
            # No optimizer runs before the backward pass.
            self._restore_weights = self._restore_weights or self._kept.put_back

    def _copy_own_values(self, state: TrainState, *, is_planned: bool) -> None:
        places = places_of(state.model)
        if places is None:
            return
        declares = Rule.LOCAL in places.state_rules.values()
        is_observed = arithmetic_flags.checks_spare_state()
        # Otherwise a large value is not worth a copy in every step: a pass that changes it is not repeated.
        repeats_anyway = not is_observed or bool(places.adapter.spec.health.audit_every_n_steps)
        wanted: dict[Place, bool] = {}  # with whether each is cheap to copy
        for place in places.all.values():
            is_own = places.is_own(place) or (place.rule.goes_on and not place.is_shared)
            if not (is_own and place.changes_early):
                continue
            carries_over = place.is_used and (declares or place.rule is not Rule.LOCAL)
            is_cheap = is_observed and _is_cheap_to_keep(place.value, self._device)
            is_wanted = is_planned or is_cheap or (carries_over and repeats_anyway)
            if is_wanted and is_restorable(place):
                wanted[place] = is_cheap
        for place in _without_partial_caches(wanted, places):
            self._kept.add_place(place)
            if wanted[place]:
                self.attributes.add(place.key)
        if is_planned:
            for metric in filter(contents.keeps_own_sums, places.beside.things().values()):
                self._kept.add(map(vars, metric.modules()))


def _without_partial_caches(wanted: Collection[Place], places: Places) -> list[Place]:
    """Return ``wanted`` without the caches that a rollback would restore only in part.

    A cache often spans several attributes of one object, such as a table and its length. It stays valid if none of them
    is restored, but an old table beside a new length fails the next call or changes its result.
    """
    owners = places.guarded_owners.union(
        id(place.owner) for place in places.all.values() if place.is_cache and place not in wanted
    )
    return [place for place in wanted if not (place.is_cache and id(place.owner) in owners)]


def _size_bytes(state: TrainState) -> int:
    """Return the size of the weights, the buffers and the optimizers' state."""
    per_parameter = (
        slot for optimizer in optimizers_of(state).values() for slot in optimizer.state.values()
    )
    slots = (value for slot in per_parameter if isinstance(slot, dict) for value in slot.values())
    tensors = *state.model.parameters(), *state.model.buffers(), *slots
    return sum(
        tensor.numel() * tensor.element_size() for tensor in tensors if isinstance(tensor, Tensor)
    )


def _is_cheap_to_keep(value: Any, device: torch.device) -> bool:
    """Return whether a value is a number, a small tensor or an activation, or a short collection of these."""
    if type(value) is Tensor:
        return not value.is_leaf or (value.device == device and not native.is_large_array(value))
    if isinstance(value, list | tuple | dict) and len(value) <= MAX_CHEAP_ITEMS:
        items = value.values() if isinstance(value, dict) else value
        is_flat = not any(isinstance(item, contents.COLLECTIONS) for item in items)
        return is_flat and all(_is_cheap_to_keep(item, device) for item in items)
    return isinstance(value, contents.SCALARS)


def has_own_step(adapter: FrameworkAdapter) -> bool:
    """Return whether the adapter's ``train_step`` is user code."""
    return not getattr(adapter.train_step, "__module__", "").startswith("distroml.runtime.")


def restores_in_place(adapter: FrameworkAdapter) -> bool:
    """Return whether restoring a copy of the state reuses the existing model.

    A custom ``deserialize_state`` creates a new model, which only a new generation can train.
    """
    return not overrides(type(adapter), "deserialize_state")
