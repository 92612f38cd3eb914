"""Builds the table through which the weights of a snapshot can be exported (``checkpoint/kept/weights.py``)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.kept import weights
from distroml.runtime.checkpoint.kept.weights import Entry, Model, Part
from distroml.runtime.script.inside.restore.rollback.blobs import placements
from distroml.runtime.script.inside.state.capture import shards
from distroml.runtime.script.inside.state.capture.models import ModelState
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.state.values.tensor_bytes import dtype_name
from distroml.runtime.training.state.values.variables.native import is_sharded, local_of

_OF_WRAPPERS: Final = torch_compat.COMPILED, torch_compat.CHECKPOINTED, torch_compat.FSDP1_WRAPPED


class Weights:
    """The ``state_dict`` of each model at one moment, matched with this rank's parameters and buffers."""

    def __init__(self, state: ModelState, dicts: dict[str, dict[str, Any]]) -> None:
        self.state, self.dicts = state, dicts
        self.parameters = [*map(local_of, state.parameters.values())]
        own = *self.parameters, *map(local_of, state.buffers.values())
        numbers = {tensor.data_ptr(): number for number, tensor in enumerate(own)}
        self.matches = {
            name: {
                key: numbers.get(local_of(value).data_ptr()) if isinstance(value, Tensor) else None
                for key, value in values.items()
            }
            for name, values in dicts.items()
        }
        """The number of the parameter or buffer at the address of each value, if there is one."""
        self.extras = {
            name: {key: dicts[name][key] for key, number in matches.items() if number is None}
            for name, matches in self.matches.items()
        }
        """The values without a match."""

    def other_sources(self) -> list[Tensor]:
        """Return the table's sources that follow the parameters."""
        extras = (value for values in self.extras.values() for value in values.values())
        return [
            *self.state.buffers.values(),
            *(item for item in extras if isinstance(item, Tensor)),
        ]


class Table:
    """The encoded table of some models, which is built again only when their layout changes."""

    def __init__(self, models: Mapping[str, nn.Module], optimizers: Sequence[Optimizer]) -> None:
        self._models, self._optimizers = models, optimizers
        self._layout: object = None
        self._encoded = b""

    def of(self, now: Weights, sources: Sequence[Tensor], forms: object) -> bytes:
        """Return the table, given this rank's part of each source, and a value that changes with their layout."""
        if (layout := (now.matches, [*now.state.buffers], forms)) != self._layout:
            self._layout, self._encoded = (
                layout,
                weights.encode(self._build(now, _Sources(sources))),
            )
        return self._encoded

    def _build(self, now: Weights, sources: _Sources) -> list[Model]:
        optimized, models = {*map(id, parameters_of(*self._optimizers))}, dict[object, Model]()
        for name, module in self._models.items():
            try:
                entries, left_out = _describe(module, now.dicts[name], sources)
            except Exception as error:  # a snapshot matters more than its export
                entries, left_out = {}, {"*": f"cannot be found ({type(error).__name__}: {error})"}
            members = frozenset(map(id, (*module.parameters(), *module.buffers())))
            if entries or left_out:
                is_optimized = not optimized.isdisjoint(members)
                model = Model(
                    name=name, is_optimized=is_optimized, entries=entries, left_out=left_out
                )
                models.setdefault((members, *entries), model)  # two wrappers may have one model
        return [*models.values()]


class _Sources:
    """Finds the source that holds a local tensor."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._at: dict[int, list[tuple[int, Tensor]]] = {}
        for number, tensor in enumerate(tensors):
            self._at.setdefault(tensor.data_ptr(), []).append((number, tensor))

    def number_of(self, local: Tensor) -> int:
        """Return the number of the source with the same bytes in the same order, or raise ``DistroMLError``."""
        for number, source in self._at.get(local.data_ptr(), ()):
            is_alike = (source.shape, source.stride()) == (local.shape, local.stride())
            if source.nbytes == local.nbytes and (
                is_alike or (source.is_contiguous() and local.is_contiguous())
            ):
                return number
        raise DistroMLError("is a view of another tensor")


def _describe(
    model: nn.Module, state_dict: Mapping[str, Any], sources: _Sources
) -> tuple[dict[str, Entry], dict[str, str]]:
    """Return a model's entries, and why its other keys are left out."""
    entries, left_out = {}, {}
    parameters = {local_of(parameter).data_ptr() for parameter in model.parameters()}
    for key, value in _members(model) if shards.is_hidden(model) else state_dict.items():
        name = _unwrapped(model, key)
        try:
            entries[name] = _entry(value, sources, parameters)
        except DistroMLError as error:
            left_out[name] = error.detail
    return entries, left_out


def _unwrapped(model: nn.Module, key: str) -> str:
    """Return a key without the components that wrappers add."""
    words, owner = [], model
    for word in key.split("."):
        is_parallel = isinstance(owner, DataParallel | DistributedDataParallel)
        is_inside = word == "module" and (is_parallel or shards.engines_among([owner]))
        if not is_inside and f"{word}." not in _OF_WRAPPERS:
            words.append(word)
        if (child := torch_compat.module_table(owner).get(word)) is not None:
            owner = child
    return ".".join(words)


def _members(model: nn.Module) -> Iterator[tuple[str, object]]:
    """Yield the items of a ``state_dict`` that cannot be called, with a ``FlatShard`` for each sharded parameter."""
    flattened = shards.flattened_in(model)
    for path, module in model.named_modules(remove_duplicate=False):
        members: dict[str, object] = {
            name: shards.partition_of(parameter) or parameter
            for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False)
            if not torch_compat.is_flattened(parameter)
        }
        members |= flattened.get(module, {})
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            if name not in torch_compat.non_persistent_buffers(module):
                members[name] = buffer
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            members[torch_compat.EXTRA_STATE] = None
        yield from ((f"{path}.{name}".lstrip("."), member) for name, member in members.items())


def _entry(value: object, sources: _Sources, parameters: set[int]) -> Entry:
    """Describe a value of a ``state_dict``, or raise ``DistroMLError`` with the reason why it cannot be exported."""
    places: Sequence[tuple[Region, Region]]
    if isinstance(value, shards.FlatShard):
        local, places, is_parameter = value.local, value.places(), True
    elif isinstance(value, Tensor):
        local, whole = local_of(value), Region.whole(value.shape)
        places = placements.places_of(value) if is_sharded(value) else [(whole, whole)]
        is_parameter = local.data_ptr() in parameters
    else:
        raise DistroMLError("is not kept as a tensor")
    try:
        dtype = dtype_name(local.dtype)
    except DistroMLError:
        raise DistroMLError(f"has the dtype {local.dtype}, which safetensors lacks") from None
    parts = [
        Part(sources.number_of(local), region, None if within.is_whole else within)
        for region, within in places
        if region.numel
    ]
    return Entry(dtype, tuple(value.shape), parts, is_parameter)
