"""Copies arbitrary values, and restores them in place."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from functools import partial
from operator import is_
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.health.repeats.marks import is_used_up
from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import (
    Found,
    Limits,
    Path,
    Variable,
    variables,
)

MAX_VALUES = 4096
"""The limit on nested values to search, outermost first, since a batch may refer to a whole vocabulary."""
_ABSENT = object()
_ROOT = "#kept"


def _is_part_of_value(variable: Variable) -> bool:
    cls = type(variable.value)
    is_code = info_of(cls).kind in ("function", "method")
    is_shared = issubclass(cls, nn.Module | Optimizer | FrameworkAdapter)
    return variable.path[0] == _ROOT and not (is_code or is_shared)


_LIMITS = Limits(MAX_VALUES, MAX_VALUES, contents.MAX_MEMBERS, enters=_is_part_of_value)


class ValueBackup:
    """Copies of values, from which they can be restored in place any number of times.

    Args:
        device: the training device. Tensors on other devices are skipped, since a step only gets copies of them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._undo: list[tuple[Path, Callable[[], object]]] = []
        self._members: dict[Path, tuple[object, dict[Any, Any]]] = {}
        self.has_iterator = False
        """Whether a value contains an iterator, queue or connection, which cannot be restored."""

    def add(self, values: Iterable[Any]) -> None:
        """Copy ``values`` and everything that they contain, except for models and code."""
        found = variables({_ROOT: list(values)}, _LIMITS)
        for variable in found:
            if variable.path[0] == _ROOT and found.homes.get(id(variable.value)) == variable.path:
                self.has_iterator |= is_used_up(variable.value)
                self._keep_contents(variable.path, variable.value)
                if variable.path in found.owners and type(variable.value) not in (list, dict):
                    before = members.attributes_of(variable.value)
                    self._undo.append(((), partial(_put_attributes, variable.value, before)))
                elif (
                    variable.path not in found.owners
                    and type(variable.value) in contents.COLLECTIONS
                ):
                    for item in contents.members(variable.value):  # the tensors of a long list
                        self._keep_contents((), item)

    def add_found(self, found: Found, also: Container[Path] = ()) -> None:
        """Copy the variables in ``found`` that are small or listed in ``also``, for ``put_back_variables``."""
        self._members = {
            path: (owner, members.members_of(owner)) for path, owner in found.owners.items()
        }
        for variable in found:
            if found.homes.get(id(variable.value)) == variable.path and (
                variable.path in also or not _is_large(variable.value)
            ):
                self._keep_contents(variable.path, variable.value)

    def add_weights(self, parameters: Iterable[nn.Parameter]) -> None:
        for parameter in parameters:
            if not nn.parameter.is_lazy(parameter):
                self._undo.append(
                    (
                        (),
                        partial(_put_values, parameter, parameter.data, parameter.detach().clone()),
                    )
                )

    def add_place(self, place: Place) -> None:
        """Copy an attribute for which ``is_restorable`` holds."""
        self._undo.append(((), partial(place.bind, place.binding)))
        self.add([place.binding])

    def put_back(self) -> None:
        for _, undo in self._undo:
            undo()

    def put_back_variables(self, paths: Iterable[Path]) -> None:
        """Restore only the variables at ``paths``, from the copies that ``add_found`` made."""
        contents_at = dict(self._undo)
        for path in paths:
            owner, before = self._members.get(path[:-1], ((), {}))
            if path[:-1] in contents_at:
                contents_at[path[:-1]]()
            elif not issubclass(type(owner), tuple):
                _put_member(owner, path[-1], before.get(path[-1], _ABSENT))
            if path in contents_at:
                contents_at[path]()

    def _keep_contents(self, path: Path, value: Any) -> None:
        info = info_of(type(value))
        undo: Callable[[], object]
        if info.kind == "container" and info.base not in (tuple, frozenset):
            undo = partial(_put_items, value, members.items_of(value))
        elif not native.is_dense(value):
            return
        elif isinstance(value, np.ndarray) and value.flags.writeable:
            undo = partial(np.copyto, value, value.copy())
        elif type(value) is Tensor and value.device == self._device and _can_be_written(value):
            flag, copy = value.requires_grad, value.detach().clone()
            undo = partial(_put_tensor, value, value.data, copy, requires_grad=flag)
        else:
            return
        self._undo.append((path, undo))


def is_restorable(place: Place) -> bool:
    """Return whether an attribute may be restored. Files, hooks and the flags that may guard them must stay."""
    return not place.guards and contents.is_data(place.value)


def _is_large(value: object) -> bool:
    is_container = info_of(type(value)).kind == "container"
    return members.length_of(value) > MAX_VALUES if is_container else native.is_large_array(value)


def _can_be_written(tensor: Tensor) -> bool:
    return tensor.is_leaf and not tensor.is_inference()


def _put_values(tensor: Tensor, memory: Tensor, values: Tensor) -> None:
    """Point ``tensor`` at ``memory`` again, and restore ``values`` there.

    Unchanged host memory is not written, because it may be mapped read-only or be an expanded view.
    """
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


def _put_member(owner: object, key: members.Key, value: object) -> None:
    if members.members_of(owner).get(key, _ABSENT) is value:
        return
    if value is _ABSENT:
        members.delete(owner, key)
    else:
        members.assign(owner, key, value)


def _put_attributes(owner: object, before: dict[str, Any]) -> None:
    for name in members.attributes_of(owner).keys() - before.keys():
        object.__delattr__(owner, name)
    for name, value in before.items():
        members.set_attribute(owner, name, value)


def _put_items(container: object, before: list[Any]) -> None:
    """Restore a container's items, but only if they changed, since another thread may be reading it."""
    now, old = members.items_of(container), before
    if info_of(type(container)).base in members.MAPPINGS:
        now, old = ([item for pair in items for item in pair] for items in (now, old))
    if len(now) != len(old) or not all(map(is_, now, old)):
        members.set_items(container, before)
