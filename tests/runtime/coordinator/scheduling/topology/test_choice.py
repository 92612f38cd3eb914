"""Any job on any racks: it is packed or spread as it asks, and its ranks follow the topology."""

from __future__ import annotations

from collections import Counter
from itertools import accumulate, groupby
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.model import Member
from distroml.model.nodes.locations import TIERS, Location
from distroml.runtime.coordinator.scheduling.placement import Placement, Request, place
from distroml.runtime.coordinator.scheduling.scheduler import schedule
from distroml.runtime.coordinator.scheduling.topology.holders import Affinity
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from tests.runtime.coordinator.scheduling.test_scheduler import request

seeded = settings(deadline=None, derandomize=True, max_examples=120)
TIER = st.sampled_from(TIERS)
WORKERS = st.integers(1, 16)


@st.composite
def clusters(draw: st.DrawFn, zones: str = "ew") -> list[Host]:
    """Each switch connects two racks. Names of racks repeat in the zones, and those of nodes say nothing."""
    node = st.tuples(st.sampled_from(zones), st.integers(0, 3), st.integers(0, 4))
    return [
        at(f"n{number}", free, Location(zone, f"r{rack}", f"s{rack // 2}"))
        for number, (zone, rack, free) in enumerate(draw(st.lists(node, min_size=1, max_size=12)))
    ]


SHAPES = st.sampled_from([{}, {"nodes": 1}, {"nodes": 2, "packed": True}, {"mesh": 2}, {"mesh": 4}])


def at(name: str, free: int, location: Location) -> Host:
    return Host(node=name, incarnation=1, slots=max(4, free), free=free, location=location)


def racks(**free: int) -> list[Host]:
    """Each node is in the rack of its first letter."""
    return [at(name, count, Location(rack=name[0])) for name, count in free.items()]


def asking(workers: int, shape: dict[str, Any] | None = None, **wish: Any) -> Request:
    fields = dict(shape or {})
    if (size := fields.pop("mesh", None)) and workers % size == 0:
        fields["affinity"] = Affinity((size,), workers, 1)
    return request("job", workers, wish=TopologyRequest(half=(workers + 1) // 2, **wish), **fields)


def locations(members: tuple[Member, ...], hosts: list[Host]) -> list[Location]:
    where = {host.node: host.location for host in hosts}
    return [where[one.node] for one in members]


def counts(placed: Placement, hosts: list[Host], tier: str) -> Counter[Any]:
    """Count the ranks in each domain of a tier, and check that no slot is assigned twice."""
    assert Counter(one.node for one in placed.members) <= Counter({h.node: h.free for h in hosts})
    assert [one.rank for one in placed.members] == list(range(len(placed.members)))
    return Counter(one.domain(tier) for one in locations(placed.members, hosts))


def free_in(hosts: list[Host], tier: str) -> Counter[Any]:
    return sum((Counter({one.location.domain(tier): one.free}) for one in hosts), Counter())


def letters(placed: Placement | None) -> str:
    assert placed is not None
    return "".join(one.node[0] for one in placed.members)


@seeded
@given(clusters(), WORKERS, TIER, st.booleans(), SHAPES)
def test_a_job_is_packed_into_the_fullest_domain_that_holds_it(
    hosts: list[Host], workers: int, tier: str, required: bool, shape: dict[str, Any]
) -> None:
    placed = place(asking(workers, shape, pack=tier, required=required), hosts)
    free = free_in(hosts, tier)
    if holding := [count for count in free.values() if count >= workers]:
        (domain,) = counts(placed, hosts, tier)
        assert free[domain] == min(holding)
    elif required or free.total() < workers:
        assert placed is None
    else:
        assert counts(placed, hosts, tier).total() == workers
        for outer in TIERS:
            if max(free_in(hosts, outer).values()) >= workers:
                assert len(counts(placed, hosts, outer)) == 1


@pytest.mark.integration
@seeded
@given(clusters(), WORKERS)
def test_a_job_that_no_domain_holds_takes_the_fewest(hosts: list[Host], workers: int) -> None:
    hosts = [replace(one, location=Location(rack="".join(one.location))) for one in hosts]
    if placed := place(asking(workers, pack="rack"), hosts):
        sums = accumulate(sorted(free_in(hosts, "rack").values(), reverse=True))
        assert len(counts(placed, hosts, "rack")) == 1 + sum(one < workers for one in sums)


@pytest.mark.integration
@seeded
@given(clusters(), WORKERS, TIER, st.booleans(), SHAPES)
def test_a_job_is_spread_as_evenly_as_free_slots_allow(
    hosts: list[Host], workers: int, tier: str, required: bool, shape: dict[str, Any]
) -> None:
    job = asking(workers, shape, spread=tier, required=required)
    placed, free = place(job, hosts), free_in(hosts, tier)
    cap = (workers + 1) // 2 if required else workers
    assert (placed is not None) == (sum(min(cap, one) for one in free.values()) >= workers)
    if placed is not None:
        has = counts(placed, hosts, tier)
        assert has.total() == workers
        assert max(has.values()) <= cap
        if job.affinity is None:
            assert all(has[one] >= min(free[one], max(has.values()) - 1) for one in free)


@pytest.mark.integration
@seeded
@given(clusters(), WORKERS, SHAPES, st.sampled_from([{}, {"pack": "rack"}, {"spread": "rack"}]))
def test_a_sum_enters_each_domain_once_and_its_result_once(
    hosts: list[Host], workers: int, shape: dict[str, Any], wish: dict[str, str]
) -> None:
    """No all-reduce between d domains sends less than 2 (d - 1) times the gradients across."""
    job = asking(workers, shape, **wish)
    if (placed := place(job if wish else replace(job, wish=None), hosts)) is None:
        return
    nodes, ranks = [one.node for one in placed.members], locations(placed.members, hosts)
    topology = Topology(nodes, LogicalShards(workers, 0, workers), ranks)
    for tier in TIERS:
        least = 2 * (len(counts(placed, hosts, tier)) - 1)
        assert topology.hierarchical_bytes(1, 1, tier) == least


@pytest.mark.integration
@seeded
@given(clusters(), WORKERS, SHAPES)
def test_labels_change_only_the_numbers_of_a_job_that_asks_for_nothing(
    hosts: list[Host], workers: int, shape: dict[str, Any]
) -> None:
    job = replace(asking(workers, shape), wish=None)
    plain = place(job, [replace(one, location=Location()) for one in hosts])
    nodes = [
        sorted(m.node for m in one.members) if one else None for one in (plain, place(job, hosts))
    ]
    assert nodes[0] == nodes[1]


@pytest.mark.integration
@seeded
@given(clusters(), WORKERS, SHAPES, st.data())
def test_a_requirement_holds_for_spares_and_after_any_loss(
    hosts: list[Host], workers: int, shape: dict[str, Any], data: st.DataObject
) -> None:
    asked = data.draw(
        st.sampled_from(
            [{"pack": "switch"}, {"spread": "rack"}, {"pack": "zone", "spread": "rack"}]
        )
    )
    job = replace(asking(workers, shape, required=True, **asked), fewest=1, spares=2)
    for _ in range(3):
        if (placed := schedule([job], hosts).placements.get("job")) is None:
            assert not any(host.free for host in hosts)
            return
        if tier := asked.get("pack"):
            places = locations(placed.members + placed.spares, hosts)
            assert len({one.domain(tier) for one in places}) == 1
        assert max(counts(placed, hosts, "rack").values()) <= (
            job.wish.half if "spread" in asked else workers
        )
        assert not job.survivors or len(placed.joining) < len(placed.members)
        lost = data.draw(st.sets(st.sampled_from([one.node for one in placed.members])))
        hosts = [host for host in hosts if host.node not in lost]
        job = replace(
            job,
            recovering=True,
            survivors=tuple(one for one in placed.members if one.node not in lost),
            prepared=tuple(one.node for one in placed.spares if one.node not in lost),
        )


def test_the_groups_of_a_mesh_stay_on_their_nodes_while_it_is_spread() -> None:
    hosts = racks(w1=4, w2=4, x1=4, y1=4, z1=3)
    for shape in ({"mesh": 4}, {"mesh": 4, "nodes": 1, "packed": True}):
        placed = place(asking(8, shape, spread="rack", required=True), hosts)
        assert [len(list(run)) for _, run in groupby(one.node for one in placed.members)] == [4, 4]
        assert len(set(letters(placed))) == 2


def test_newcomers_get_the_numbers_beside_their_racks() -> None:
    hosts = racks(x1=2, y1=2, z1=2)
    survivors = tuple(Member(rank, 0, f"{rack}1", 1) for rank, rack in enumerate("xxyyzz"))
    job = request("job", 6, survivors=survivors[:1] + survivors[2:4] + survivors[5:])
    assert letters(place(job, [hosts[2], *hosts[:2]])) == "xxyyzz"
    elsewhere = [*racks(a1=1, x1=1, y1=2, z1=1), *racks(z2=1)]
    assert letters(place(job, elsewhere)) == "xayyzz"


def test_a_packed_job_recovers_in_its_rack_or_else_behind_its_switch() -> None:
    def hosts(own: int) -> list[Host]:
        return [
            at("a", 1 + own, Location("", "r1", "s1")),
            at("b", 4, Location("", "r2", "s1")),
            at("c", 1, Location("", "r3", "s2")),
        ]

    job = replace(asking(2, pack="rack"), survivors=(Member(0, 0, "a", 1),))
    assert [letters(place(job, hosts(own))) for own in (1, 0)] == ["aa", "ab"]


@pytest.mark.parametrize("wish", [{"pack": "rack"}, {"spread": "zone"}])
def test_a_preference_changes_nothing_where_no_node_has_labels(wish: dict[str, str]) -> None:
    hosts = [at(name, free, Location()) for name, free in zip("abc", (1, 4, 2), strict=True)]
    assert place(asking(5, **wish), hosts) == place(request("job", 5), hosts)


def test_nodes_without_the_label_are_not_taken_for_a_rack() -> None:
    hosts = [*racks(x1=2, y1=2), at("n1", 4, Location())]
    assert letters(place(asking(4, pack="rack"), hosts)) == "xxyy"
