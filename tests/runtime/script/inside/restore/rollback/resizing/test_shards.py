"""The parts that a new rank fetches make up its own shard, and nothing more."""

from math import prod

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed.tensor import Partial, Replicate, Shard
from torch.distributed.tensor.placement_types import _StridedShard

from distroml.model.layout.obstacles import Obstructed
from distroml.runtime.script.inside.restore.rollback.blobs.layout import WEIGHT, Layout, Role
from distroml.runtime.script.inside.restore.rollback.plans import predecessor_of
from distroml.runtime.script.inside.restore.rollback.resizing import shards
from distroml.runtime.script.inside.restore.rollback.resizing.shards import Side

WEIGHTS, MOMENT = Role(0, WEIGHT), Role(0, "exp_avg")
SIZES = st.integers(1, 4)
WAYS = st.one_of(
    st.builds(lambda ranks: ((ranks,), None), SIZES),
    st.builds(lambda ranks: ((ranks,), (Shard(0),)), SIZES),
    st.builds(lambda ranks: ((ranks,), (Shard(1),)), SIZES),
    st.builds(lambda *mesh: (mesh, (Replicate(), Shard(0))), SIZES, SIZES),
    st.builds(lambda *mesh: (mesh, (Shard(0), Shard(1))), SIZES, SIZES),
    st.builds(
        lambda *mesh: (mesh, (_StridedShard(0, split_factor=mesh[1]), Shard(0))), SIZES, SIZES
    ),
)
"""The mesh and the placements of DDP, FSDP2, tensor parallelism, HSDP, and FSDP2 over rowwise and columnwise layers."""


def local_part(whole, way, rank):
    """Cut as torch does. Tensor parallelism cuts first, and FSDP2 then cuts its result."""
    mesh, placements = way
    coordinates = torch.unravel_index(torch.tensor(rank), mesh)
    for placement, at, count in reversed([*zip(placements or (), coordinates, mesh, strict=False)]):
        if not placement.is_replicate():
            size = -(-whole.shape[placement.dim] // count)
            whole = whole[(slice(None),) * placement.dim + (slice(at * size, (at + 1) * size),)]
    return whole


def side_of(whole, way, rank, roles=(WEIGHTS,)):
    mesh, placements = way
    sharding = placements and (0, placements, tuple(whole.shape), whole.stride())
    layout = Layout([(mesh, [*range(prod(mesh))])], dict.fromkeys(roles, (0, sharding)))
    return Side(rank, layout, [tuple(local_part(whole, way, rank).shape)])


@given(st.tuples(st.integers(1, 13), st.integers(1, 5)), WAYS, WAYS)
def test_each_element_of_a_shard_is_fetched_once(shape, before, after):
    whole = torch.arange(1, prod(shape) + 1).view(shape)
    for rank in range(prod(after[0])):
        old = side_of(whole, before, predecessor_of(rank, prod(before[0])), (WEIGHTS, MOMENT))
        plans = shards.plan(old, side_of(whole, after, rank), ["model.weight"])
        assert len(plans) == (2 if before[1] or after[1] else 0)
        for plan in plans.values():
            own = torch.zeros(plan.shape, dtype=whole.dtype)
            for part in plan.parts:
                own[part.target.index] += local_part(whole, before, part.rank)[part.source.index]
            assert torch.equal(own, local_part(whole, after, rank))


def test_a_parameter_of_another_shape_is_named():
    way = (2,), (Shard(0),)
    old, new = (side_of(torch.ones(rows, 2), way, 0) for rows in (8, 9))
    with pytest.raises(Obstructed, match=r"'model.weight' has the shape \[8, 2\] in the state"):
        shards.plan(old, new, ["model.weight"])


def test_a_partial_sum_is_named():
    whole = torch.ones(4, 2)
    old, new = (side_of(whole, ((ranks,), (Shard(0),)), 0) for ranks in (2, 1))
    old.layout.tensors[MOMENT] = 1, (0, (Partial(),), (4, 2), (2, 1))
    with pytest.raises(Obstructed, match=r"the optimizer's 'exp_avg' of 'model.weight' has the"):
        shards.plan(old, new, ["model.weight"])
