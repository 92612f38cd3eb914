"""Buddies in clusters with zones, racks and switches."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.model.layout.pieces import Layout
from distroml.model.layout.placement import layout_of
from distroml.model.nodes.locations import Location, dividing_tiers, location_of
from distroml.spec import Distributed, JobSpec, Resources
from tests.model.layout.test_placement import nodes_for, specs

LOCATIONS = st.builds(
    Location, st.sampled_from(["", "east", "west"]), st.sampled_from(["", "r1", "r2", "r3"])
)


def zero(workers: int, copies: int = 2) -> JobSpec:
    distributed = Distributed(strategy="zero", copies=copies)
    return JobSpec(resources=Resources(workers=workers), distributed=distributed)


def in_racks(spec: JobSpec, racks: str) -> Layout:
    """Each rank has a node of its own."""
    nodes = [f"n{rank}" for rank in range(len(racks))]
    return layout_of(spec, nodes, (), [Location(rack=one) for one in racks])


def most_held(layout: Layout) -> int:
    return max(Counter(rank for ranks in layout.holders for rank in ranks).values())


def test_labels_name_a_location() -> None:
    assert location_of({"gpu": "a100"}) == Location()
    labels = {"topology.kubernetes.io/zone": "a", "rack": "r", "switch": "s"}
    assert location_of(labels) == Location("a", "r", "s")
    assert location_of(labels | {"zone": "b"}).zone == "b"


def test_either_racks_or_switches_may_be_the_larger_domains() -> None:
    leaves = [Location("z", f"r{n}", f"s{n // 2}") for n in range(4)]
    assert dividing_tiers(leaves) == ["switch", "rack"]
    halves = [Location("z", f"r{n // 2}", f"s{n}") for n in range(4)]
    assert dividing_tiers(halves) == ["rack", "switch"]
    assert dividing_tiers([Location("a", "r1"), Location("b", "r1")]) == ["zone"]


@settings(deadline=None, derandomize=True)
@given(st.text("wxyz", min_size=2, max_size=16))
def test_any_rack_may_be_lost_unless_it_has_most_ranks(racks: str) -> None:
    layout = in_racks(zero(len(racks)), racks)
    assert most_held(layout) == 2
    sizes = Counter(racks)
    if 2 * max(sizes.values()) <= len(racks):
        for lost in sizes:
            assert not layout.missing_from({r for r, rack in enumerate(racks) if rack != lost})
        assert not layout.warning(saves=True)
    elif len(sizes) > 1:
        assert "have all copies in rack" in layout.warning(saves=True)


@settings(deadline=None, derandomize=True)
@given(specs(), st.data())
def test_labels_cost_no_memory_and_no_copy_on_another_node(
    spec: JobSpec, data: st.DataObject
) -> None:
    nodes = data.draw(nodes_for(spec))
    where = {node: data.draw(LOCATIONS) for node in sorted(set(nodes))}
    plain, located = layout_of(spec, nodes), layout_of(spec, nodes, (), [where[n] for n in nodes])
    assert most_held(located) <= most_held(plain)
    for before, ranks in zip(plain.holders, located.holders, strict=True):
        assert ranks[0] == before[0]
        assert len(set(ranks)) == len(ranks) >= min(spec.distributed.copies, len(nodes))
        assert len({nodes[rank] for rank in ranks}) >= min(spec.distributed.copies, len(where))


@pytest.mark.parametrize(("zones", "apart"), [("aaaabbbb", "zone"), ("aaaaaabb", "rack")])
def test_copies_lie_in_other_racks_where_the_zones_are_too_unequal(zones: str, apart: str) -> None:
    locations = [Location(zone, f"r{rank // 2}") for rank, zone in enumerate(zones)]
    layout = layout_of(zero(8), "abcdefgh", (), locations)
    assert all(len({locations[r].domain(apart) for r in ranks}) == 2 for ranks in layout.holders)
    assert ("all copies in zone a" in layout.warning(saves=True)) == (apart == "rack")
