"""``WayBack``: undoes what a withdrawn pass has changed beyond what ``Dist.roll_back`` puts back.

A recovery reads its batches anew, and may lose what a worker keeps for itself. A step that is repeated on healthy ranks must not.
"""

from __future__ import annotations

from collections import UserDict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.loop.take_step import undo_by_copy
from distroml.runtime.training.recovery.transfer import gather_short
from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.changes.rules import Rule

MAX_VALUES = 4096
"""That are looked into, the outer ones first: a batch may refer to a whole vocabulary."""
_ABSENT = object()
_OPAQUE = (*contents.SCALARS, bytes, type, ModuleType, nn.Module, Optimizer, FrameworkAdapter)


class WayBack:
    """From passes over the next step, with these batches.

    Args:
        is_planned: a pass will be withdrawn, which is worth copies of figures for the log, and of weights that user code may move.
    """

    def __init__(
        self, context: CheckContext, shards: Sequence[LocalBatch], *, is_planned: bool
    ) -> None:
        adapter, state, dist = context.strategy.adapter, context.run.state, context.dist
        self.undo: Callable[[], None] | None = None
        """Goes back after parameters have moved."""
        self.is_planned = is_planned
        self._kept = kept = Kept(dist.device)
        if adapter.spec.entrypoint is None:
            return
        kept.add([one.batch for one in shards])
        if context.run.course.schedules_itself:
            kept.add([state.scheduler])
        self._keep_own_values(context, is_planned=is_planned)
        if not is_planned:
            return
        is_whole = not context.strategy.shards_optimizers
        if is_whole and has_own_step(adapter) and restores_in_place(adapter):
            self.undo = undo_by_copy(adapter, state)
        # An accelerator has no room for them. There a step that moves them has shown that before, and keeps a copy itself.
        keeps_weights = context.strategy.keeps_whole_model and (
            dist.device == CPU or not dist.has_stepped
        )
        if keeps_weights:
            kept.add_weights(dist.trained)
        if not is_whole or (keeps_weights and not has_own_step(adapter)):
            self.undo = self.undo or kept.put_back  # no optimizer steps before the backward pass

    def put_back(self) -> None:
        self._kept.put_back()

    def _keep_own_values(self, context: CheckContext, *, is_planned: bool) -> None:
        places = places_of(context.run.state.model)
        if places is None:
            return
        declares = Rule.LOCAL in places.adapter.state_rules.values()
        for place in places.all.values():
            is_own = place.rule.goes_on and not place.is_shared and place.changes_early
            carries_over = place.is_used and (declares or place.rule is not Rule.LOCAL)
            if is_own and (is_planned or carries_over):
                self._kept.add_place(place)
        if is_planned:
            for metric in filter(contents.keeps_own_sums, places.beside.things().values()):
                self._kept.add(map(vars, metric.modules()))


def plan_way_back(context: CheckContext, shards: Sequence[LocalBatch]) -> None:
    """A pass over the next step will be withdrawn."""
    dist = context.dist
    if dist.way_back is None or not dist.way_back.is_planned:
        dist.way_back = WayBack(context, shards, is_planned=True)


def all_can_go_back(context: CheckContext) -> bool:
    """Whether the present step can still be withdrawn. All ranks call it."""
    dist, adapter = context.dist, context.strategy.adapter
    can_go_back = dist.can_go_back and (restores_in_place(adapter) or not dist.is_halfway)
    return all(gather_short(context.group, can_go_back, bool))


def has_own_step(adapter: FrameworkAdapter) -> bool:
    """Whether its ``train_step`` is the user's."""
    return not getattr(adapter.train_step, "__module__", "").startswith("distroml.runtime.")


def keeps_shards_at_home(context: CheckContext) -> bool:
    """Whether the job's code ties this rank's shards to it, or a trial of other shards could not be undone."""
    adapter = context.strategy.adapter
    may_move = has_own_step(adapter) or context.run.state.exchanges_after_moving
    return "local" in adapter.state_rules.values() or (may_move and not restores_in_place(adapter))


def restores_in_place(adapter: FrameworkAdapter) -> bool:
    """If not, going back to a copy makes a new model, which only a new generation trains."""
    return not overrides(type(adapter), "deserialize_state")


class Kept:
    """Values as they are now, to be restored in place.

    Args:
        device: tensors elsewhere are left out, since a step gets copies of them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._undo: list[Callable[[], object]] = []

    def add(self, values: Iterable[Any]) -> None:
        waiting, seen = deque(values), set[int]()
        while waiting and len(seen) < MAX_VALUES:
            value = waiting.popleft()
            if id(value) not in seen and not isinstance(value, _OPAQUE):
                seen.add(id(value))
                waiting.extend(self._keep(value))

    def add_weights(self, parameters: Iterable[nn.Parameter]) -> None:
        for one in parameters:
            if not nn.parameter.is_lazy(one):
                self._undo.append(partial(_put_values, one, one.data, one.detach().clone()))

    def add_place(self, place: Place) -> None:
        table = place.table
        value = table[place.name] if place.name in table else _ABSENT  # noqa: SIM401 (TorchScript's has no get)
        # What a process sets up for itself, such as a file or a hook, stays.
        if not place.guards and (value is _ABSENT or contents.is_data(value)):
            self._undo.append(partial(_put_entry, table, place.name, value))
            self.add([value])

    def put_back(self) -> None:
        """May be called any number of times."""
        for undo in self._undo:
            undo()

    def _keep(self, value: Any) -> Iterable[Any]:
        """Returns what is in it."""
        if isinstance(value, Tensor):
            is_plain = (
                type(value) is Tensor and value.layout == torch.strided and not value.is_nested
            )
            if (
                is_plain
                and value.device == self._device
                and value.is_leaf
                and not value.is_inference()
            ):
                flag, copy = value.requires_grad, value.detach().clone()
                self._undo.append(partial(_put_tensor, value, value.data, copy, requires_grad=flag))
        elif isinstance(value, np.ndarray):
            if value.flags.writeable:
                self._undo.append(partial(np.copyto, value, value.copy()))
        elif isinstance(value, contents.COLLECTIONS):
            if not isinstance(value, tuple):
                before = dict(value) if isinstance(value, dict) else list(value)
                self._undo.append(partial(_refill, value, before))
            return contents.members(value)
        elif isinstance(value, UserDict) or not callable(value):
            return [getattr(value, "__dict__", None)]
        return ()


def _put_values(tensor: Tensor, memory: Tensor, values: Tensor) -> None:
    """Memory that has not changed may be mapped for reading only, or be expanded."""
    if not tensor.is_set_to(memory):
        tensor.data = memory
    # On an accelerator a copy is cheaper than the wait for a comparison.
    is_cheap = not memory.is_cpu and 0 not in memory.stride()
    if is_cheap or not (memory.equal(values) or memory.allclose(values, 0, 0, equal_nan=True)):
        memory.copy_(values)


def _put_tensor(tensor: Tensor, memory: Tensor, values: Tensor, *, requires_grad: bool) -> None:
    if not tensor.is_leaf:
        tensor.detach_()
    tensor.requires_grad_(requires_grad).grad = None
    _put_values(tensor, memory, values)


def _put_entry(table: dict[str, Any], name: str, value: Any) -> None:
    if value is not _ABSENT:
        table[name] = value
    elif name in table:
        del table[name]


def _refill(collection: Any, before: Any) -> None:
    if isinstance(collection, dict):
        if list(map(id, collection.values())) == list(map(id, before.values())) and [
            *collection
        ] == [*before]:
            return
    elif list(map(id, collection)) == list(map(id, before)):
        return
    contents.refill(collection, before)
