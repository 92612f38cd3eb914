"""Finds the variables of an adapter that the runtime does not restore when it rolls back a step."""

from __future__ import annotations

from collections.abc import Set
from typing import Any

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.batches.indexed import BatchSource, IndexedBatches
from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.modules.hooks import hooks_of
from distroml.runtime.training.state.modules.replaced_forward import is_forwarded
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.state.values import seeding
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import (
    Found,
    Limits,
    Variable,
    variables,
)
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers

_ENGINES = frozenset(("torch", "jax", "jaxlib", "flax", "optax", "tensorflow", "keras"))
"""The packages whose objects are not searched. They hold only runtime-managed weights and compiled code."""


def users_adapter(adapter: FrameworkAdapter) -> object | None:
    """Return the adapter that the user has written, also for JAX and Keras; None if the job has none."""
    if info_of(type(adapter)).package != "distroml":
        return adapter
    wrapped: object = vars(adapter).get("user", adapter)
    return None if info_of(type(wrapped)).package == "distroml" else wrapped


def unrestored_variables(
    adapter: FrameworkAdapter, state: TrainState, merged: Set[tuple[int, str]], first_hook: int
) -> Found:
    """Return the user's variables that rolling back a step does not restore.

    The search covers the adapter, the model and its hooks, and the globals, classes and closures reachable from them.

    Args:
        merged: the (owner id, name) pairs of values that the step merges across ranks and can restore
            (``RunningStatistics.restorable``).
        first_hook: the id of the current pass's first hook. Hooks from this id on are left to ``remove_hooks``.
    """
    user = users_adapter(adapter)
    roots: dict[str, Any] = {"self": user}
    restored = _Restored(state, merged)
    if user is adapter:
        roots["model"] = state.model
        for name, table, key in hooks_of(state.model):
            if key < first_hook:
                roots.setdefault(f"{name}.hooks", []).append(table[key])
    found = variables(roots, Limits(enters=_may_hold_state, ignores=restored.has_attribute))
    found.variables = [variable for variable in found if not restored.has_value(variable)]
    return found


def dataset_variables(source: BatchSource) -> Found:
    """Return the variables of an indexed dataset and its transforms.

    Streams and loaders have none to report, since a new process replays them up to the current position.
    """
    if not isinstance(source, IndexedBatches):
        return Found()

    def is_part(variable: Variable) -> bool:
        is_shared = issubclass(type(variable.value), FrameworkAdapter | nn.Module)
        return variable.path[0] == "dataset" and not is_shared and _may_hold_state(variable)

    found = variables({"dataset": source.dataset}, Limits(enters=is_part))
    found.variables = [
        variable for variable in found if is_part(variable) and not _is_seeded(variable.value)
    ]
    return found


def _is_seeded(value: object) -> bool:
    return info_of(type(value)).kind == "generator" and seeding.is_seeded(value)


class _Restored:
    """A filter for variables that a step's undo log restores, or that are reset before each pass anyway."""

    def __init__(self, state: TrainState, merged: Set[tuple[int, str]]) -> None:
        places = places_of(state.model)
        beside = places.beside.things().values() if places else ()
        carried = set(map(id, beside))
        models = [model for model in (state.model, *beside) if isinstance(model, nn.Module)]
        self._weights = {id(parameter) for model in models for parameter in model.parameters()}
        self._attributes = {
            (id(layer), name)
            for model in models
            for layer in model.modules()
            for name in ("training", *buffer_table(layer).keys())
            if name not in non_persistent_buffers(layer) or (id(layer), name) in merged
        }
        if places is None:
            return
        for key, place in places.all.items():
            is_left = key not in merged if place.is_shared else place.rule.goes_on
            if is_left or places.is_own(place):
                if not place.is_saved_buffer:
                    self._attributes.discard(key)
            elif contents.is_data(place.value) and not contents.marks_set_up(place, carried):
                self._attributes.add(key)

    def has_attribute(self, owner: object, name: str) -> bool:
        # A pipeline replaces ``forward`` for the time of a pass, and puts it back itself.
        return (id(owner), name) in self._attributes or (name == "forward" and is_forwarded(owner))

    def has_value(self, variable: Variable) -> bool:
        value = variable.value
        if not issubclass(type(value), Tensor):
            return _is_seeded(value)
        if id(value) in self._weights:
            return True
        # Pruning and weight_norm compute a layer's weight anew before each call.
        is_of_torch = info_of(type(variable.owner)).package == "torch"
        return is_of_torch and type(value) is Tensor and variable.path[-1] in ("weight", "bias")


def _may_hold_state(variable: Variable) -> bool:
    cls = type(variable.value)
    info = info_of(cls)
    if issubclass(cls, Optimizer | LRScheduler | GradScaler):
        return False
    return info.kind != "library" or info.package not in _ENGINES
