"""Decides which variables other parts of the runtime restore, and which are no training state."""

from __future__ import annotations

from enum import Enum, auto
from functools import cached_property
from typing import Any

from torch import nn

from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.train_state import TrainState, optimizers_of, schedulers_of
from distroml.runtime.training.state.values.stateful import has_state_dict
from distroml.runtime.training.state.values.variables import members
from distroml.runtime.training.state.values.variables.kinds import SCALARS, class_attribute, info_of
from distroml.runtime.training.state.values.variables.user_code import FRAMEWORKS, OURS
from distroml.runtime.training.torch_compat import non_persistent_buffers

_READS_DATA = frozenset(("torch.DataLoader", "torch.Sampler", "torch.IterableDataset"))
_REPARAMETRIZED = ("_orig", "_g")
"""Torch computes the attribute ``weight`` in each call from a parameter with one of these suffixes."""


class Role(Enum):
    """A variable's classification, which determines whether its changes must be saved."""

    IGNORED = auto()
    SCRATCH = auto()
    """A cache, a log, or a value that is overwritten before it is read."""
    COMMON = auto()
    """A value saved with the replicated state, which is sufficient as long as all ranks agree on it."""
    UNSAVED = auto()


class Roles:
    """Classifies a job's variables by whether and how they need to be saved."""

    def __init__(self, places: Places, state: TrainState) -> None:
        self._places, components = places, places.beside.things().values()
        models = [
            state.model,
            *(component for component in components if isinstance(component, nn.Module)),
        ]
        self.layers = {id(layer): layer for model in models for layer in model.modules()}
        """The modules whose parameters and buffers are saved, by ``id``."""
        self._things = {*map(id, components)}
        self._of_state = {
            *map(id, (*optimizers_of(state).values(), *schedulers_of(state).values()))
        }

    def saves_itself(self, value: object) -> bool:
        """Return whether an object other than a layer is saved by its ``state_dict``."""
        return id(value) in self._things and id(value) not in self.layers

    def is_closed(self, value: object) -> bool:
        """Return whether an object's contents are handled elsewhere, so that the search must not enter it."""
        info = info_of(type(value))
        return (
            id(value) in self._of_state
            or (self.saves_itself(value) and not info.is_users)
            or (info.package in OURS and not info.is_layer)
            or "torchmetrics.Metric" in info.ancestors
            or not _READS_DATA.isdisjoint(info.ancestors)
        )

    def of(self, owner: Any, name: str, value: object) -> Role:
        """Return the role of a variable that has changed to ``value``."""
        info, held = info_of(type(owner)), info_of(type(value))
        if held.package in OURS or id(value) in self._things or _is_cached_property(owner, name):
            return Role.IGNORED
        if place := self._places.get(owner, name):
            return self._of_place(place, value)
        if id(owner) in self.layers:
            return _in_layer(owner, name, value)
        return Role.IGNORED if info.package in FRAMEWORKS and name[0] == "_" else Role.UNSAVED

    def is_made_after_use(self, owner: Any, name: str, value: object) -> bool:
        """Return whether steps use an object with a ``state_dict`` before the line that creates it."""
        place = self._places.get(owner, name)
        return id(value) in self._things and bool(
            place and place.is_used and not place.changes_early
        )

    def is_weight(self, owner: Any, name: str) -> bool:
        """Return whether attribute ``name`` of ``owner`` is a parameter, persistent buffer or submodule of a saved
        model.
        """
        if id(owner) not in self.layers:
            return False
        parameters, buffers, layers = members.tables_of(owner)
        if name in buffers:
            return name not in non_persistent_buffers(owner)
        return name in layers or any(
            name + suffix in parameters for suffix in ("", *_REPARAMETRIZED)
        )

    def _of_place(self, place: Place, value: object) -> Role:
        places, held = self._places, info_of(type(value))
        if contents.marks_set_up(place, self._things):
            return self._of_set_up_guard(place, value)
        if (
            place.is_cache
            and place.is_used
            and not place.is_buffer
            and self._has_saved_guard(place)
        ):
            # A new process gets the flag that marks the cache as filled, so it would never fill its own.
            return Role.UNSAVED
        if place.rule is Rule.LOCAL and not (
            place.is_declared or (place.has_history and place.is_used)
        ):
            # A list that is appended to looks like a log, but if training also reads it, it is a replay buffer.
            is_pool = place.is_used and held.kind == "container" and "append" in held.defines
            return Role.UNSAVED if is_pool and members.length_of(value) else Role.SCRATCH
        if places.is_own(place):
            return Role.UNSAVED
        if place in places.local_buffers and any(
            guard.has_history for guard in places.guards_of(place)
        ):
            return Role.UNSAVED  # like the length that describes it
        if place.changes_early and place.rule is not Rule.RUNNING and places.is_resized(place):
            return Role.UNSAVED
        if place.is_shared or place.is_buffer:
            return Role.IGNORED
        is_saved = contents.is_data(value) and not has_state_dict(place.owner)
        return Role.COMMON if is_saved or id(place.owner) in self.layers else Role.UNSAVED

    def _of_set_up_guard(self, guard: Place, value: object) -> Role:
        """Return the role of an attribute that decides when a process opens a file or registers a hook.

        A new process must repeat that setup, so the attribute is saved only if it is a counter that the loss uses.
        """
        guarded = (self._places.get(*attribute) for attribute in filter(None, guard.guards))
        is_in_loss = guard.is_used and not any(place and place.is_used for place in guarded)
        if not (is_in_loss and guard.rule is Rule.ONCE and type(value) is int):
            return Role.IGNORED
        if id(guard.owner) in self.layers:
            return _in_layer(guard.owner, guard.name, value)
        return Role.UNSAVED

    def _has_saved_guard(self, cache: Place) -> bool:
        """Return whether a saved attribute, and no attribute of the cache itself, decides when ``cache`` is filled."""
        guards = self._places.guards_of(cache)
        return bool(guards) and not any(
            guard.is_cache or guard.rule is Rule.LOCAL for guard in guards
        )


def _is_cached_property(owner: object, name: str) -> bool:
    tables = (class_attribute(cls, "__dict__") for cls in class_attribute(type(owner), "__mro__"))
    return any(type(table.get(name)) is cached_property for table in tables)


def _in_layer(layer: nn.Module, name: str, value: object) -> Role:
    info, is_private = info_of(type(layer)), name.startswith("_")
    is_of_framework = info.package in FRAMEWORKS or info.package in OURS
    if (is_private and "torch.RNNBase" in info.ancestors) or (
        is_of_framework and (is_private or info.package != "torch")
    ):
        return Role.IGNORED
    is_buffer = name in non_persistent_buffers(layer)
    return Role.COMMON if is_buffer or (type(value) in SCALARS and not is_private) else Role.UNSAVED
