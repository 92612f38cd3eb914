"""Any job on any nodes: its pieces survive what ``copies`` promises, and reach the holders of any next layout."""

from __future__ import annotations

import math
from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.model.layout.mesh import AXES, Mesh, mesh_of
from distroml.model.layout.pieces import COMMON
from distroml.model.layout.placement import layout_of, layout_of_shards
from distroml.model.layout.versions import Holding, moves_to, newest_whole
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.spec import Distributed, JobSpec, MeshShape, Resources

SIZES = st.tuples(st.integers(1, 3), st.integers(1, 3), st.integers(1, 2), st.integers(1, 2))


@st.composite
def specs(draw: st.DrawFn) -> JobSpec:
    sizes = draw(SIZES)
    workers = math.prod(sizes)
    strategy = draw(st.sampled_from(["zero", "hybrid", "diloco", "parameter_server"]))
    distributed = Distributed(
        strategy=strategy,
        mesh=MeshShape(*sizes) if strategy == "hybrid" else None,
        copies=draw(st.integers(1, 4)),
        servers=draw(st.integers(1, workers)),
    )
    return JobSpec(resources=Resources(workers=workers), distributed=distributed)


def nodes_for(spec: JobSpec) -> st.SearchStrategy[str]:
    return st.text("abcde", min_size=1, max_size=spec.resources.workers)


@settings(deadline=None)
@given(specs(), st.data())
def test_each_piece_is_on_as_many_nodes_and_ranks_as_asked(
    spec: JobSpec, data: st.DataObject
) -> None:
    nodes, copies = data.draw(nodes_for(spec)), spec.distributed.copies
    layout = layout_of(spec, nodes)
    assert len(layout.holders) == len(layout_of(spec, "a").holders) > 0
    for ranks in layout.holders:
        assert len(set(ranks)) == len(ranks) >= min(copies, len(nodes))
        assert len({nodes[rank] for rank in ranks}) >= min(copies, len(set(nodes)))
    survivors = ({rank for rank, node in enumerate(nodes) if node != lost} for lost in nodes)
    at_risk = len(nodes) > 1 and any(map(layout.missing_from, survivors))
    assert bool(layout.warning(saves=True)) == at_risk


@settings(deadline=None)
@given(specs().filter(lambda spec: spec.distributed.kind != "parameter_server"), st.data())
def test_a_rank_holds_what_its_logical_shards_need(spec: JobSpec, data: st.DataObject) -> None:
    nodes = data.draw(nodes_for(spec))
    holders = layout_of(spec, nodes).holders
    shards = LogicalShards(spec.resources.workers, 0, len(nodes))
    for shard in range(shards.count):
        piece = shard if spec.distributed.kind == "diloco" else shard % mesh_of(spec).pieces
        assert shards.owner_of(shard) in holders[piece]
        assert shards.owner_of(piece) == holders[piece][0]


@settings(deadline=None)
@given(specs(), st.data())
def test_ranks_recover_exactly_where_the_coordinator_expects_it(
    spec: JobSpec, data: st.DataObject
) -> None:
    before, after = (layout_of(spec, data.draw(nodes_for(spec))) for _ in range(2))
    ranks, size = st.integers(0, len(before.nodes) - 1), len(after.nodes)
    survivors = data.draw(st.lists(ranks, unique=True, max_size=size))
    holdings = [Holding({7: [COMMON, *before.held_by(rank)]}, 1) for rank in survivors]
    version = newest_whole(holdings + [Holding()] * (size - len(holdings)), len(after.holders))
    assert (version is None) == bool(before.missing_from(set(survivors)))
    if version is not None:
        held = [set(pieces) for pieces in version.held]
        for move in moves_to(after, version.held):
            assert move.piece in version.held[move.source]
            held[move.target].add(move.piece)
        assert all(held[rank] >= set(after.held_by(rank)) for rank in range(size))


@settings(deadline=None)
@given(st.text("abcd", min_size=2, max_size=24))
def test_no_rank_keeps_more_copies_than_uneven_nodes_make_necessary(nodes: str) -> None:
    largest = max(Counter(nodes).values())
    kept = Counter(buddy for _, buddy in layout_of_shards(JobSpec(), len(nodes), nodes).holders)
    assert max(kept.values()) == math.ceil(largest / (len(nodes) - largest or largest))


def test_replicas_on_different_nodes_need_no_buddies() -> None:
    spec = JobSpec(resources=Resources(workers=4), distributed=Distributed(strategy="hsdp"))
    assert layout_of(spec, "aabb").holders == ((0, 2), (1, 3))
    assert [len(ranks) for ranks in layout_of(spec, "abab").holders] == [3, 3]


def test_data_parallel_has_no_pieces() -> None:
    assert layout_of(JobSpec(resources=Resources(workers=2)), "ab").holders == ()


@settings(deadline=None)
@given(SIZES)
def test_positions_along_an_axis_differ_in_that_coordinate_only(sizes: tuple[int, ...]) -> None:
    mesh = Mesh(*sizes)
    for position in range(mesh.size):
        at = mesh.coordinates(position)
        assert mesh.position(at) == position
        assert mesh.coordinates(position % mesh.pieces) == at._replace(replica=0)
        for axis in AXES:
            expected = [at._replace(**{axis: one}) for one in range(getattr(mesh, axis))]
            assert [*map(mesh.coordinates, mesh.along(axis, position))] == expected
