"""Finds tensors derived from a new model's weights, such as reference models, averages and master weights."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor, UntypedStorage, nn

from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.initialization.origins import (
    Origin,
    Origins,
    Part,
    descendants,
    is_trackable,
)
from distroml.runtime.training.state.modules.as_built import tensors_of
from distroml.runtime.training.state.values.variables.search import Limits, View, spelled, variables
from distroml.runtime.training.torch_compat import buffer_table, module_table, parameter_table

MAX_SEARCHED = 1_000_000
"""The maximum number of variables that the breadth-first search for tensor names visits."""
_OURS = tuple(
    f"distroml.runtime.training.{suffix}"
    for suffix in ("batches.", "checkpointing.", "state.", "step.dist")
)
"""Module prefixes of runtime objects that the search does not enter, even if an adapter holds them."""
_WRAPPERS = tuple(
    f"distroml.runtime.training.state.{suffix}"
    for suffix in ("changes.", "modules.replaced_forward")
)
"""Module prefixes of runtime objects that are searched anyway, because they wrap the user's objects."""
_CODE = (type, ModuleType, FunctionType)


class Copy(NamedTuple):
    """The source of a copied tensor."""

    source: Tensor
    is_earlier: bool
    """Whether the source was cast after the copy was taken, and so may have lost precision."""


@dataclass
class Relations:
    """The dependencies of tensors, inside or outside a model, on its weights when ``build_model`` returns."""

    copies: dict[Tensor, Copy] = field(default_factory=dict)
    """The source of each copied tensor, ordered so that a copy follows its source."""
    computed: dict[Tensor, Origin] = field(default_factory=dict)
    """The tensors that were computed from the weights other than by copying."""
    origins: dict[Tensor, list[Origin]] = field(default_factory=dict)
    """The origins of each model tensor, including those from before a cast or device move."""
    constants: dict[Tensor, Any] = field(default_factory=dict)
    """The constant that a constructor wrote into a tensor after its own layer had initialized it."""


def relations_of(model: nn.Module, origins: Origins, adapter: object) -> Relations:
    """Determine which tensors derive from the model's weights. Call this before their storage is replaced."""
    relations, own = Relations(), weights_of(model)
    owners: dict[Part, Copy] = {}
    for tensor in own:
        owners.setdefault(origins.part_of(tensor), Copy(tensor, is_earlier=False))
    for tensor in own:
        for part, is_converted in origins.sources_of(tensor):
            if part.origin.constant is not None:
                relations.constants[tensor] = part.origin.constant
            if is_converted:
                owners.setdefault(part, Copy(tensor, is_earlier=True))
                relations.origins.setdefault(tensor, []).append(part.origin)
    roots = {part.origin for part in owners}
    beside = derived_from(roots, model, origins, [adapter])
    inputs = {origin for tensor in own for origin in relations.origins[tensor][-1].inputs}
    inside = descendants(inputs, roots)
    for tensor in sorted([*own, *beside], key=lambda tensor: origins.of(tensor).number):
        sources = (owners.get(part) for part, _ in origins.sources_of(tensor))
        first = relations.origins.get(tensor, [origins.of(tensor)])[-1]
        if copy := next(
            (candidate for candidate in sources if candidate and candidate.source is not tensor),
            None,
        ):
            relations.copies[tensor] = copy
        elif tensor not in relations.origins or inside.intersection(first.inputs):
            relations.computed[tensor] = first
    return relations


def weights_of(model: nn.Module) -> list[Tensor]:
    """Return the model's parameters and buffers whose origins can be tracked."""
    return [tensor for _, tensor in tensors_of(model) if is_trackable(tensor)]


def derived_from(
    roots: Collection[Origin], model: nn.Module, origins: Origins, owners: Collection[Any]
) -> list[Tensor]:
    """Return the tensors outside the model that depend on ``roots``, in creation order.

    Args:
        owners: the objects to search first. Finding tensors elsewhere, such as in closures, needs a slower heap scan.
    """
    own = {tensor.untyped_storage() for tensor in weights_of(model)}
    chosen = descendants({origin for at, origin in origins.alive().items() if at not in own}, roots)
    if not chosen:
        return []

    def storages() -> set[UntypedStorage]:
        return {at for at, origin in origins.alive().items() if origin in chosen} - own

    def among(things: Iterable[Any], wanted: set[UntypedStorage]) -> list[Tensor]:
        return [item for item in things if is_trackable(item) and item.untyped_storage() in wanted]

    tensors = among((value for _, value in reachable_from({"": [model, *owners]})), storages())
    if len({tensor.untyped_storage() for tensor in tensors}) < len(storages()):
        gc.collect()  # garbage would differ from worker to worker
        rest = storages() - {tensor.untyped_storage() for tensor in tensors}
        tensors += among(gc.get_objects(), rest) if rest else []
    return sorted(
        tensors, key=lambda tensor: (origins.of(tensor).number, *origins.part_of(tensor)[1:])
    )


def reachable_from(
    owners: Mapping[str, Any], *, without: Iterable[Any] = ()
) -> Iterator[tuple[str, Any]]:
    """Yield the objects that ``owners`` keep in attributes and collections, each once with the shortest path to it.

    Checkpoints have tensors under these paths, so they must never change.
    """
    skipped = set(map(id, without))
    view = View(
        lambda variable: () if id(variable.value) in skipped else _named_members(variable.value)
    )
    found = variables(owners, Limits(MAX_SEARCHED, view=view))
    for path in found.exhausted.values():
        guesses.decided(
            "search for derived tensors",
            f"The search for copies of the initial weights ended after {MAX_SEARCHED:,} variables, at {spelled(path)}. "
            "Copies that set_up keeps beyond that are not saved.",
        )
    for variable in found:
        if id(variable.value) not in skipped and not found.is_alias(variable):
            yield ".".join(map(format, variable.path)), variable.value


def _named_members(owner: Any) -> Iterator[tuple[object, Any]]:
    module = type(owner).__module__
    is_ours = module.startswith(_OURS) and not module.startswith(_WRAPPERS)
    if is_ours or issubclass(type(owner), (Tensor, *_CODE)):
        return
    if isinstance(owner, MethodType):
        yield "__self__", owner.__self__
    elif isinstance(owner, dict):
        for place, (key, value) in enumerate(dict.items(owner)):
            yield key if isinstance(key, str) else place, value
    elif isinstance(owner, (list, tuple, deque)):
        yield from (member for member in enumerate(owner) if not _is_only_text(member[1]))
    elif isinstance(owner, nn.Module):  # so that paths are the usual names
        yield from {**parameter_table(owner), **buffer_table(owner), **module_table(owner)}.items()
    with suppress(TypeError):  # it has no attributes of its own
        yield from list(vars(owner).items())


def _is_only_text(value: Any) -> bool:
    """Return whether a value is a tuple of strings. Searching a tokenizer's many merges would take seconds."""
    return type(value) is tuple and all(type(item) is str for item in value)
