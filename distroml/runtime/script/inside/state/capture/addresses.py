"""Keeps a script's tensors at their addresses when its state is restored.

A CUDA graph replays its kernels on the addresses that it captured, but ``load_state_dict`` usually replaces tensors. A
tensor is therefore identified by its place, such as an optimizer's slot, and the saved value is written into the tensor
that is there. The exception is a place that training itself has given another tensor, since the first may have other
uses.
"""

from __future__ import annotations

import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.runtime.script.inside.state.capture.optimizers import loads_as_usual
from distroml.runtime.training.state.values.memory_layout import is_spread, kept_strides
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.state.values.variables import members
from distroml.runtime.training.state.values.variables.kinds import SCALARS, info_of
from distroml.runtime.training.state.values.variables.native import is_dense, is_sharded, local_of
from distroml.runtime.training.state.values.variables.policy import MAX_ARRAYS

Place = tuple[Any, ...]
"""The keys that lead to a tensor, starting with that of a root."""
Roots = Mapping[Any, object]

BUFFERS: Final = "#buffers"
GRADIENTS: Final = "#gradients"
OPTIMIZERS: Final = "#optimizers"
MAX_DEPTH: Final = 6
MAX_MEMBERS: Final = 50_000
"""The number of members up to which a root of the script's own is searched. It may lead to a whole dataset."""

_TRAINED: Final = (BUFFERS, GRADIENTS, OPTIMIZERS)


class Originals:
    """The places and the memory of the tensors in ``roots``, which it does not keep alive. Create it before the loop."""

    def __init__(self, roots: Roots) -> None:
        self._memories = {
            place: (weakref.ref(_storage_of(tensor)), _part_of(tensor))
            for place, tensor in tensors_in(roots).items()
            if place[0] != OPTIMIZERS or "params" not in place
        }
        self.roots = {place[0] for place in self._memories}
        """The keys of the roots that have tensors."""

    def replaced(self, roots: Roots) -> list[str]:
        """Return the places in ``roots`` whose original tensor a restoration of the present state must not overwrite."""
        held: dict[Place, Mapping[Any, Any]] = {(): roots}
        return [
            repr(place)
            for place, (storage, _) in self._memories.items()
            # Scripts free their gradients in each step. Nothing else can refer to what was freed.
            if place[0] in roots and (place[0] not in _TRAINED or storage() is not None)
            if not self._is_original(place, _value_at(place, held))
        ]

    @contextmanager
    def kept(
        self, roots: Callable[[], dict[Any, Any]], replaced: Collection[str]
    ) -> Iterator[Targets]:
        """Move the values that the block loads into ``roots`` to the tensors that were in their places before.

        Args:
            replaced: what ``replaced`` returned when those values were saved.
        """
        targets = self._targets(tensors_in(roots()), set(replaced))
        yield targets
        targets.put_back(roots())

    def _targets(self, present: dict[Place, Tensor], replaced: set[str]) -> Targets:
        users = Counter(_storage_of(tensor) for tensor in present.values())
        return Targets(
            {
                place: tensor
                for place, tensor in present.items()
                if repr(place) not in replaced and _is_writable(tensor)
                if self._is_original(place, tensor)
                or (place[0] in _TRAINED and users[_storage_of(tensor)] == 1)
            },
            users,
        )

    def _is_original(self, place: Place, tensor: Any) -> bool:
        if place not in self._memories or not issubclass(type(tensor), Tensor):
            return False
        if not _has_memory(tensor := _local(tensor)):
            return False
        storage, part = self._memories[place]
        return storage() is _storage_of(tensor) and part == _part_of(tensor)


class Targets:
    """The tensors into which a restoration writes, by place.

    Args:
        existing: the storages of all tensors that were there before the restoration.
    """

    def __init__(self, tensors: dict[Place, Tensor], existing: Iterable[object]) -> None:
        self._tensors, self._existing = tensors, weakref.WeakSet(existing)
        places = Counter(map(_span_of, tensors.values()))
        self.unshared = {
            place: tensor for place, tensor in tensors.items() if places[_span_of(tensor)] == 1
        }
        """The targets with one place. Write into them directly, since a device has no room for two states."""

    def put_back(self, roots: dict[Any, Any]) -> None:
        """Copy each tensor that was loaded into ``roots`` to the target of its place, and put that there instead.

        A root that is a tuple is replaced in ``roots``.
        """
        loaded = tensors_in(roots)
        written = {
            _span_of(tensor)
            for place, tensor in loaded.items()
            if place in self._tensors and _span_of(tensor) == _span_of(self._tensors[place])
        }
        moves: dict[int, Tensor] = {}
        for place, tensor in loaded.items():
            target = self._tensors.get(place)
            if target is None or id(tensor) in moves or not can_take(target, tensor):
                continue
            if _span_of(tensor) != _span_of(target):
                if _storage_of(tensor) in self._existing:
                    continue
                if _span_of(target) not in written:
                    local_of(target).copy_(local_of(tensor))
                    written.add(_span_of(target))
                elif not torch.equal(local_of(target), local_of(tensor)):
                    continue  # two places have one tensor here, and had two when they were saved
            moves[id(tensor)] = target
        for place, tensor in loaded.items():
            if id(tensor) in moves:
                roots[place[0]] = _assign(roots[place[0]], place[1:], moves[id(tensor)])


def trained_roots(parameters: Sequence[Tensor], optimizers: Sequence[Optimizer]) -> dict[str, Any]:
    """Return the roots for the gradients of ``parameters`` and for the state and options of ``optimizers``."""
    return {GRADIENTS: _Gradients(parameters), OPTIMIZERS: [*map(_parts_of, optimizers)]}


def tensors_in(roots: Roots) -> dict[Place, Tensor]:
    """Return the dense tensors that ``roots`` hold in containers and attributes, without running their code."""
    found: dict[Place, Tensor] = {}
    for key, root in roots.items():
        is_limited, room, seen = key not in _TRAINED, MAX_MEMBERS, set()
        waiting: deque[tuple[Place, Any]] = deque([((key,), root)])
        while waiting and room > 0:
            place, value = waiting.popleft()
            info = info_of(type(value))
            if _has_memory(value):
                found[place] = value
            elif len(place) <= MAX_DEPTH and id(value) not in seen and _is_entered(value):
                if is_limited and info.kind == "container":
                    if members.length_of(value) > MAX_ARRAYS:
                        continue
                    room -= members.length_of(value)
                if info.base is not tuple:  # groups share the default of an option such as betas
                    seen.add(id(value))
                waiting += (
                    ((*place, name), member)
                    for name, member in members.members_of(value).items()
                    if type(member) not in SCALARS
                )
    return found


def can_take(target: Tensor, loaded: Tensor) -> bool:
    """Return whether a copy into ``target`` makes it like ``loaded`` in all but its address."""
    return (
        _is_writable(target)
        and _sharding_of(target) == _sharding_of(loaded)
        and _local(target).device == _local(loaded).device
        and layout_of(_local(target)) == layout_of(_local(loaded))
    )


def layout_of(tensor: Tensor, strides: Sequence[int] | None = None) -> object:
    """Return a tensor's dtype, shape and the strides that matter. ``strides`` replace its own."""
    steps = zip(tensor.shape, strides or kept_strides(tensor), strict=True)
    return tensor.dtype, tensor.shape, [stride for size, stride in steps if size > 1]


class _Gradients(members.Scope):
    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        gradients: dict[Any, Any] = dict(enumerate(parameter.grad for parameter in parameters))
        super().__init__(gradients)

    def __setitem__(self, index: Any, gradient: Tensor) -> None:
        self._parameters[index].grad = gradient


def _parts_of(optimizer: Optimizer) -> dict[str, Any]:
    """Return an optimizer's own containers, under the keys of its ``state_dict`` if that has torch's format."""
    state = getattr(optimizer, "state", {})
    slots = {
        index: state[parameter]
        for index, parameter in enumerate(parameters_of(optimizer))
        if parameter in state
    }
    parts = {"state": slots, "param_groups": optimizer.param_groups}
    return parts if loads_as_usual(optimizer) else {"#own": parts}


def _has_memory(value: Any) -> bool:
    return (
        issubclass(type(value), Tensor) and is_dense(local := _local(value)) and local.numel() > 0
    )


def _is_entered(value: object) -> bool:
    info = info_of(type(value))
    if info.kind == "container":
        return info.base not in (set, frozenset)
    is_restored_elsewhere = issubclass(type(value), nn.Module | Optimizer) or bool(info.only)
    return info.kind in ("record", "library") and not is_restored_elsewhere


def _value_at(place: Place, held: dict[Place, Mapping[Any, Any]]) -> object:
    """Return what is in a place, or None. ``held`` caches the members of each owner, starting with the roots."""
    if place[:-1] not in held:
        owner = _value_at(place[:-1], held)
        held[place[:-1]] = members.members_of(owner) if _is_entered(owner) else {}
    return held[place[:-1]].get(place[-1])


def _assign(owner: Any, keys: Place, tensor: Tensor) -> Any:
    """Put ``tensor`` in the place ``keys`` below ``owner``. Return the owner, or a changed copy of a tuple."""
    if not keys:
        return tensor
    member = members.members_of(owner)[keys[0]] if len(keys) > 1 else None
    if (value := _assign(member, keys[1:], tensor)) is member:
        return owner
    if info_of(type(owner)).base is tuple:
        return members.with_member(owner, keys[0], value)
    members.assign(owner, keys[0], value)
    return owner


def _is_writable(tensor: Tensor) -> bool:
    return not (_local(tensor).is_inference() or is_spread(_local(tensor)))


def _local(tensor: Tensor) -> Tensor:
    return local_of(tensor) if is_sharded(tensor) else tensor


def _sharding_of(tensor: Any) -> object:
    return is_sharded(tensor) and (tensor.device_mesh, tensor.placements, tensor.shape)


def _storage_of(tensor: Tensor) -> torch.UntypedStorage:
    return _local(tensor).untyped_storage()


def _part_of(tensor: Tensor) -> object:
    """Return where a tensor lies in its storage, which has another address after a ``sleep``."""
    local = _local(tensor)
    return local.storage_offset(), local.dtype, local.shape, local.stride()


def _span_of(tensor: Tensor) -> object:
    local = _local(tensor)
    return local.data_ptr(), local.dtype, local.shape, local.stride()
