"""Which elements of which old ranks make up a new rank's part of each tensor. Pure.

The regions come from the placements, as in torch's distributed checkpoints. Its planners are not used, because they
need the metadata of all shards on each rank, and read from a store instead of from the memory of other ranks.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import NotResized, Obstructed
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.script.inside.restore.rollback.blobs import layout as layouts
from distroml.runtime.script.inside.restore.rollback.blobs.layout import (
    Layout,
    Mesh,
    Role,
    Sharding,
)
from distroml.runtime.script.inside.restore.rollback.blobs.placements import places_at

Shape = tuple[int, ...]


class Part(NamedTuple):
    """Some elements that an old rank has."""

    rank: int
    source: Region
    """Their place in that rank's local tensor."""
    target: Region
    """Their place in the new rank's."""


class Plan(NamedTuple):
    """A new rank's part of one tensor."""

    sharding: Sharding | None
    shape: Shape
    parts: list[Part]


class Side(NamedTuple):
    """A rank, and its tensors."""

    rank: int
    layout: Layout
    shapes: Sequence[Shape]
    """The local shape of each tensor, by its number."""


def plan(old: Side, new: Side, names: Sequence[str]) -> dict[Role, Plan]:
    """Plan each tensor of a new rank's predecessor that is a DTensor before or after the change.

    Args:
        new: has only the parameters, whose gradients and slots are laid out like them.

    Raises:
        Obstructed: a tensor's new layout is unknown, or it has another shape.
    """
    between = functools.cache(functools.partial(_plan, old, new))
    plans = {}
    for role, (_, before) in old.layout.tensors.items():
        try:
            if (after := _sharding_after(role, old, new, names)) or before:
                plans[role] = between(before, after)
        except Obstructed:
            raise
        except DistroMLError as error:
            obstacle = NotResized.UNKNOWN_PLACES(tensor=name_of(role, names), problem=error.detail)
            raise Obstructed(obstacle) from None
    return plans


def name_of(role: Role, parameters: Sequence[str]) -> str:
    """Return what messages call a tensor."""
    if role.parameter == layouts.NO_PARAMETER:
        return "a buffer or other tensor" if role.name == layouts.OTHER else "an optimizer's tensor"
    owner = f"'{parameters[role.parameter]}'"
    prefixes = {layouts.WEIGHT: "", layouts.GRADIENT: "the gradient of "}
    return prefixes.get(role.name, f"the optimizer's '{role.name}' of ") + owner


def coordinates_of(mesh: Mesh, rank: int) -> list[int]:
    """Return a rank's place in a mesh, or raise ``DistroMLError`` with a predicate."""
    shape, ranks = mesh
    if rank not in ranks:
        raise DistroMLError("is on a mesh that leaves out some of the ranks that have it")
    return [*map(int, np.unravel_index(ranks.index(rank), shape))]


def _sharding_after(role: Role, old: Side, new: Side, names: Sequence[str]) -> Sharding | None:
    before, shape = old.layout.tensors[role][1], _shape_of(role, old)
    weight = Role(role.parameter, layouts.WEIGHT)
    if weight in new.layout.tensors:
        was, now = old.layout.tensors[weight][1], new.layout.tensors[weight][1]
        if role == weight and shape != (other := _shape_of(weight, new)):
            name = name_of(role, names)
            raise Obstructed(NotResized.OTHER_SHAPE(tensor=name, old=[*shape], new=[*other]))
        if shape == _shape_of(weight, old) and (before and before[:2]) == (was and was[:2]):
            return now
        if before is None and now is not None and was is None and len(shape) and shape != (0,):
            raise DistroMLError("has another shape than its parameter, which is sharded only now")
    if before is None:
        return None
    mesh, placements, *form = before
    weights = ((key, old.layout.tensors[key][1]) for key in new.layout.tensors)
    beside = [new.layout.tensors[key][1] for key, was in weights if was and was[0] == mesh]
    if beside and beside[0] is None:
        return None
    index = beside[0][0] if beside and beside[0] else mesh
    has_dimensions = index < len(new.layout.meshes) and len(new.layout.meshes[index][0]) == len(placements)  # fmt: skip
    if not has_dimensions or any(hasattr(placement, "split_factor") for placement in placements):
        raise DistroMLError("is placed like no parameter, on a mesh that has changed")
    return index, placements, *form  # type: ignore[return-value]


def _shape_of(role: Role, side: Side) -> Shape:
    number, sharding = side.layout.tensors[role]
    return sharding[2] if sharding else tuple(side.shapes[number])


def _plan(old: Side, new: Side, before: Sharding | None, after: Sharding | None) -> Plan:
    shape = (before or after or (0, (), ()))[2]
    local_shape, wanted = _places(new, after, shape, new.rank)
    parts = [
        Part(rank, _shifted(common, region, within), _shifted(common, own, target))
        for rank in _holders(old, before)
        for region, within in _places(old, before, shape, rank)[1]
        for own, target in wanted
        if (common := region.intersection(own)).numel
    ]
    return Plan(after, local_shape, parts)


def _holders(side: Side, sharding: Sharding | None) -> list[int]:
    """Return the ranks that have a tensor once between them. Of its replicas, that is the one that this rank is part of."""
    if sharding is None:
        return [side.rank]
    shape, ranks = mesh = side.layout.meshes[sharding[0]]
    sides = zip(sharding[1], coordinates_of(mesh, side.rank), shape, strict=True)
    choices = ([own] if placement.is_replicate() else range(size) for placement, own, size in sides)
    return [ranks[np.ravel_multi_index(at, shape)] for at in itertools.product(*choices)]


def _places(
    side: Side, sharding: Sharding | None, shape: Shape, rank: int
) -> tuple[Shape, list[tuple[Region, Region]]]:
    if sharding is None:
        return shape, [(Region.whole(shape),) * 2]
    mesh: Any = side.layout.meshes[sharding[0]]
    return places_at(shape, sharding[1], mesh[0], coordinates_of(mesh, rank))


def _shifted(common: Region, region: Region, within: Region) -> Region:
    """Return where some elements of ``region`` lie in the local tensor, which has that region at ``within``."""
    offsets = zip(common.within(region).offsets, within.offsets, strict=True)
    return Region(within.shape, tuple(map(sum, offsets)), common.sizes)
