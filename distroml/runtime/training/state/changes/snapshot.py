"""Copies the attributes of layers and of the adapter at the start of a step, so they can be rolled back.

Tensors are copied on write. So a teacher that stays as it is costs no memory, and an average costs a copy only while it changes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from operator import is_
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.changes.contents import MODULE_OWN, keeps_own_sums
from distroml.runtime.training.state.changes.merging.writes import stamp_of
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.source import is_library
from distroml.runtime.training.state.values.stateful import has_state_dict
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable
from distroml.runtime.training.state.values.variables.search import Limits, View, variables
from distroml.runtime.training.torch_compat import buffer_table, lazy_clone, parameter_table

MAX_COPIED_MEMBERS = 16_384
"""The length of the longest collection that is copied. It easily fits one average per weight tensor."""
_ABSENT = object()


class Snapshot:
    """A restorable copy of the attributes of the adapter and of the model's layers.

    It omits per-worker values and values that carry over from one micro-batch to the next.

    Args:
        places: the buffers and attributes that steps are known to change.
        trained: the modules whose parameters and buffers are restored elsewhere.
    """

    def __init__(self, places: Places, trained: Iterable[nn.Module]) -> None:
        self._places = places
        self._tables: list[tuple[object, dict[str, Any]]] = []
        self._undo: list[Callable[[], object]] = [places.beside.remember()]
        self._tensors: list[tuple[Tensor, Tensor, object, Tensor]] = []
        self._trained = list(trained)
        self._seen = {id(owner) for owner in (*self._trained, places.adapter)}
        self._knows_weights = False
        for owner in (*self._trained, places.adapter):
            self._tables.append((owner, dict(vars(owner))))
        self._depths: dict[int, int] = {}
        """The remaining nesting depth to copy for each object that the search has yet to enter."""
        self._add(places.beside.things().values())
        values = []
        for place in places.all.values():
            if id(place.owner) not in self._seen:
                self._seen.add(id(place.owner))
                self._tables.append((place.owner, dict(vars(place.owner))))
            if _is_kept(place) and not place.is_buffer and contents.is_data(place.value):
                values.append(place.value)
        self._add(values)

    @property
    def has_tensors(self) -> bool:
        return bool(self._tensors)

    def put_back(self) -> None:
        """Restore the recorded attributes and tensors. This may be called repeatedly."""
        for owner, before in self._tables:
            now = vars(owner)
            if len(now) != len(before) or not all(map(is_, now.values(), before.values())):
                self._put_attributes(owner, before)
        for undo in self._undo:
            undo()
        for tensor, memory, stamp, values in self._tensors:
            tensor.data = memory
            # The copy-on-write flag alone would not do: other observers set it again after a write.
            if stamp_of(memory) != stamp and _may_differ(memory, values):
                memory.copy_(values)

    def release_tensors(self) -> None:
        """Drop the tensor copies, so that writes no longer trigger a copy and ``put_back`` skips tensors."""
        self._tensors = []

    def _put_attributes(self, owner: object, before: dict[str, Any]) -> None:
        now, carried, back = vars(owner), self._places.carried_ids(), []
        for name in {*now, *before} - MODULE_OWN:
            value, place = now.get(name, _ABSENT), self._places.get(owner, name)
            if value is before.get(name, _ABSENT):
                continue
            if place is None:
                is_due = name in before and isinstance(value, contents.SCALARS)
                is_due |= name in before and isinstance(value, Tensor) and not value.requires_grad
            else:
                is_state = value is _ABSENT or contents.is_data(value) or id(value) in carried
                is_due = is_state and _is_kept(place) and not contents.marks_set_up(place, carried)
            back += [name] * is_due
        for name in back:
            if name in before:
                now[name] = before[name]
            else:
                del now[name]

    def _add(self, values: Iterable[Any]) -> None:
        """Record ``values`` and their nested contents for rollback."""
        if roots := self._to_enter(values, contents.MAX_NESTING):
            view = View(lambda variable: enumerate(self._remember(variable.value)))
            variables(
                {str(at): root for at, root in enumerate(roots)}, Limits(sys.maxsize, view=view)
            )

    def _to_enter(self, values: Iterable[Any], depth: int) -> list[Any]:
        """Record the tensors among ``values`` for rollback, and return the other objects that still need a visit."""
        new = []
        for value in values:
            if isinstance(value, contents.SCALARS) or id(value) in self._seen:
                continue
            if isinstance(value, Tensor):
                self._add_tensor(value)
            elif depth:
                self._seen.add(id(value))
                self._depths[id(value)] = depth
                new.append(value)
        return new

    def _remember(self, value: Any) -> list[Any]:
        """Record an object's direct contents for rollback, and return the members to visit next."""
        depth = self._depths.pop(id(value))
        if isinstance(value, np.ndarray):
            self._undo += [partial(np.copyto, value, value.copy())] * value.flags.writeable
        elif isinstance(value, contents.COLLECTIONS):
            if not isinstance(value, tuple):
                self._undo.append(partial(contents.refill, value, _copy(value)))
            return self._to_enter(contents.members(value), depth - 1)
        elif isinstance(value, Optimizer) or keeps_own_sums(value):
            return []
        elif isinstance(value, nn.Module):
            held = list(value.children())
            for table in (parameter_table(value), buffer_table(value)):
                own = {
                    n: tensor for n, tensor in table.items() if _is_kept(self._places.get(value, n))
                }
                self._undo.append(partial(_put_into, table, own))
                held += own.values()
            return self._remember_attributes(value, depth) + self._to_enter(held, depth)
        elif has_state_dict(value) or not is_library(type(value)):
            return self._remember_attributes(value, depth)
        return []

    def _remember_attributes(self, owner: object, depth: int) -> list[Any]:
        if not hasattr(owner, "__dict__"):
            return []
        self._tables.append((owner, dict(vars(owner))))
        held = []
        for name, value in vars(owner).items():
            if depth > 1 and name not in MODULE_OWN:
                place = self._places.get(owner, name)
                if _is_kept(place) and (place or not _is_large_table(value)):
                    held.append(value)
                elif place is None and isinstance(value, (list, dict)):
                    self._undo.append(partial(_truncate, value, len(value)))
        return self._to_enter(held, depth - 1)

    def _add_tensor(self, tensor: Tensor) -> None:
        if not self._knows_weights:
            self._knows_weights = True
            tables = (
                table(module)
                for module in self._trained
                for table in (parameter_table, buffer_table)
            )
            self._seen |= {id(weight) for table in tables for weight in table.values()}
        if id(tensor) in self._seen or nn.parameter.is_lazy(tensor) or why_not_storable(tensor):
            return
        self._seen.add(id(tensor))
        if tensor.is_leaf and tensor.numel() and not tensor.is_meta and not tensor.is_inference():
            memory = tensor.data
            self._tensors.append((tensor, memory, stamp_of(memory), _copied_on_write(memory)))


def _is_kept(place: Place | None) -> bool:
    """Return whether ``Snapshot`` restores an attribute. Merged tensors are restored with the running statistics."""
    if place is None or place.is_reset_late:
        return True
    return not (place.rule.goes_on or (place.is_shared and not place.holds_number))


def _is_large_table(value: object) -> bool:
    """Return whether an array, list or dict is too large to copy in every step as a precaution."""
    if isinstance(value, np.ndarray):
        return value.nbytes > contents.MAX_MARKED_BYTES
    is_long = isinstance(value, (list, dict)) and len(value) > MAX_COPIED_MEMBERS
    return is_long and arithmetic_flags.skips_long_collections()


def _truncate(collection: list[Any] | dict[Any, Any], length: int) -> None:
    """Remove what was added to a list or a dict since it had this length."""
    if isinstance(collection, list):
        del collection[length:]
    else:
        for _ in range(len(collection) - length):
            collection.popitem()


def _may_differ(memory: Tensor, values: Tensor) -> bool:
    """Return whether ``memory`` needs to be restored from ``values``.

    Accelerator tensors are assumed to differ, because copying is cheaper than waiting for a comparison. Expanded
    tensors are always compared, since they cannot be copied into.
    """
    return (not memory.is_cpu and 0 not in memory.stride()) or not memory.equal(values)


def _copied_on_write(tensor: Tensor) -> Tensor:
    # Memory that numpy or a mapped file refers to must stay where it is.
    if tensor.untyped_storage().resizable():
        with suppress(RuntimeError):
            return lazy_clone(tensor)
    return tensor.clone(memory_format=torch.preserve_format)


def _put_into(table: dict[str, Any], own: dict[str, Any]) -> None:
    for name, tensor in own.items():  # the tables of TorchScript have no ``update``
        table[name] = tensor


def _copy(collection: Any) -> Any:
    return dict(collection) if isinstance(collection, dict) else list(collection)
