"""What the user's code has made of a new model's weights: reference models, averages, master weights, anchors."""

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
    is_followed,
)
from distroml.runtime.training.state.modules.as_built import tensors_of
from distroml.runtime.training.state.values.variables.search import Limits, View, spelled, variables
from distroml.runtime.training.torch_compat import buffer_table, module_table, parameter_table

MAX_SEARCHED = 1_000_000
"""Variables that are looked at for the names of tensors, the nearest ones first."""
_OURS = tuple(
    f"distroml.runtime.training.{one}"
    for one in ("batches.", "checkpointing.", "state.", "step.dist")
)
"""Objects that an adapter may keep, but whose contents are the runtime's."""
_WRAPPERS = tuple(
    f"distroml.runtime.training.state.{one}" for one in ("changes.", "modules.replaced_forward")
)
"""Except these, which hold the user's objects."""
_CODE = (type, ModuleType, FunctionType)


class Copy(NamedTuple):
    """Where a copy is from."""

    source: Tensor
    is_earlier: bool
    """Whether the source was converted afterwards, and may have fewer digits."""


@dataclass
class Relations:
    """How tensors depend on those of a model, as ``build_model`` has left them. They may be the model's too."""

    copies: dict[Tensor, Copy] = field(default_factory=dict)
    """Each after its source."""
    computed: dict[Tensor, Origin] = field(default_factory=dict)
    """Those that depend on them in another way."""
    origins: dict[Tensor, list[Origin]] = field(default_factory=dict)
    """Of each of the model's tensors, also from before it was converted."""
    constants: dict[Tensor, Any] = field(default_factory=dict)
    """What a constructor has filled them with after their own layer had initialized them."""


def relations_of(model: nn.Module, origins: Origins, adapter: object) -> Relations:
    """Call it before the model's tensors get other memory."""
    found, own = Relations(), weights_of(model)
    owners: dict[Part, Copy] = {}
    for tensor in own:
        owners.setdefault(origins.part_of(tensor), Copy(tensor, is_earlier=False))
    for tensor in own:
        for part, is_converted in origins.sources_of(tensor):
            if part.origin.constant is not None:
                found.constants[tensor] = part.origin.constant
            if is_converted:
                owners.setdefault(part, Copy(tensor, is_earlier=True))
                found.origins.setdefault(tensor, []).append(part.origin)
    roots = {part.origin for part in owners}
    beside = derived_from(roots, model, origins, [adapter])
    inputs = {one for tensor in own for one in found.origins[tensor][-1].inputs}
    inside = descendants(inputs, roots)
    for tensor in sorted([*own, *beside], key=lambda one: origins.of(one).number):
        sources = (owners.get(part) for part, _ in origins.sources_of(tensor))
        first = found.origins.get(tensor, [origins.of(tensor)])[-1]
        if copy := next((one for one in sources if one and one.source is not tensor), None):
            found.copies[tensor] = copy
        elif tensor not in found.origins or inside.intersection(first.inputs):
            found.computed[tensor] = first
    return found


def weights_of(model: nn.Module) -> list[Tensor]:
    """Its parameters and buffers, as far as they can be followed."""
    return [tensor for _, tensor in tensors_of(model) if is_followed(tensor)]


def derived_from(
    roots: Collection[Origin], model: nn.Module, origins: Origins, owners: Collection[Any]
) -> list[Tensor]:
    """The tensors beside the model that depend on these values, in the order in which they were made.

    Args:
        owners: where most of them will be. The others, such as those in closures, take longer to find.
    """
    own = {one.untyped_storage() for one in weights_of(model)}
    chosen = descendants({one for at, one in origins.alive().items() if at not in own}, roots)
    if not chosen:
        return []

    def storages() -> set[UntypedStorage]:
        return {at for at, one in origins.alive().items() if one in chosen} - own

    def among(things: Iterable[Any], wanted: set[UntypedStorage]) -> list[Tensor]:
        return [one for one in things if is_followed(one) and one.untyped_storage() in wanted]

    found = among((one for _, one in kept_by({"": [model, *owners]})), storages())
    if len({one.untyped_storage() for one in found}) < len(storages()):
        gc.collect()  # garbage would differ from worker to worker
        rest = storages() - {one.untyped_storage() for one in found}
        found += among(gc.get_objects(), rest) if rest else []
    return sorted(found, key=lambda one: (origins.of(one).number, *origins.part_of(one)[1:]))


def kept_by(owners: Mapping[str, Any], *, without: Iterable[Any] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the objects that ``owners`` keep in attributes and collections, each once with the shortest path to it.

    Checkpoints have tensors under these paths, so they must never change.
    """
    skipped = set(map(id, without))
    view = View(lambda one: () if id(one.value) in skipped else _named_members(one.value))
    found = variables(owners, Limits(MAX_SEARCHED, view=view))
    for path in found.exhausted.values():
        guesses.decided(
            "search for derived tensors",
            f"The search for copies of the initial weights ended after {MAX_SEARCHED:,} variables, at {spelled(path)}. "
            "Copies that set_up keeps beyond that are not saved.",
        )
    for one in found:
        if id(one.value) not in skipped and not found.is_alias(one):
            yield ".".join(map(format, one.path)), one.value


def _named_members(one: Any) -> Iterator[tuple[object, Any]]:
    module = type(one).__module__
    is_ours = module.startswith(_OURS) and not module.startswith(_WRAPPERS)
    if is_ours or issubclass(type(one), (Tensor, *_CODE)):
        return
    if isinstance(one, MethodType):
        yield "__self__", one.__self__
    elif isinstance(one, dict):
        for place, (key, value) in enumerate(dict.items(one)):
            yield key if isinstance(key, str) else place, value
    elif isinstance(one, (list, tuple, deque)):
        yield from (member for member in enumerate(one) if not _is_only_text(member[1]))
    elif isinstance(one, nn.Module):  # so that paths are the usual names
        yield from {**parameter_table(one), **buffer_table(one), **module_table(one)}.items()
    with suppress(TypeError):  # it has no attributes of its own
        yield from list(vars(one).items())


def _is_only_text(value: Any) -> bool:
    """Whether it is a tuple of strings, like each of a tokenizer's merges. Entering those would take up to seconds."""
    return type(value) is tuple and all(type(item) is str for item in value)
