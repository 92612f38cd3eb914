"""Sums host by host: their bits, their bytes, and when they are chosen. Hosts are letters, one for each rank."""

from __future__ import annotations

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from distroml.model.nodes.locations import Location
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from distroml.runtime.training.gradients import hierarchical_sum, sum_choice
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.hierarchical_sum import HierarchicalSum
from distroml.runtime.training.gradients.reduction import OrderedSum
from distroml.runtime.training.gradients.sum_choice import (
    MEASURE_AFTER,
    TRIALS,
    Cost,
    choose,
    choose_by_bytes,
)
from tests.runtime.training.strategies.harness import Kill, job, play
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.rank_threads import run_ranks

ELEMENTS = 72_000


def bucket_of(shards: LogicalShards, elements: int, dtype: torch.dtype = torch.float32) -> Bucket:
    parameter = nn.Parameter(torch.zeros(elements - 1, dtype=dtype))
    return Bucket([parameter], len(shards.mine), shards.count)


def check_sum(adder: OrderedSum | HierarchicalSum, bucket: Bucket, shards: LogicalShards) -> None:
    rows = torch.randn(shards.count, bucket.count, generator=torch.Generator().manual_seed(0))
    rows = rows.to(bucket.rows.dtype)
    bucket.rows[:, : bucket.count] = rows[list(shards.mine)]
    adder.reduce(bucket)
    assert torch.equal(
        bucket.rows[0, : bucket.count], sum(rows[1:], rows[0].float()).to(rows.dtype)
    )


def sent_abroad(group: RankGroup, hosts: str) -> int:
    return sum(size for rank, size in enumerate(group.sent_to) if hosts[rank] != hosts[group.rank])


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("hosts", "count"), [("aabb", 4), ("aaabcc", 6), ("abab", 4), ("abca", 7), ("ab", 5)]
)
@pytest.mark.parametrize("for_devices", [False, True])
def test_the_bits_are_those_of_shard_order_and_the_bytes_as_told(
    hosts: str, count: int, dtype: torch.dtype, for_devices: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hierarchical_sum, "DEVICE_BLOCK_BYTES", 300)
    monkeypatch.setattr(hierarchical_sum, "BLOCK_BYTES", 300)
    sizes = (2, 1001, 500)

    def work(group: RankGroup) -> int:
        shards = LogicalShards(count, group.rank, len(hosts))
        adder = HierarchicalSum(group, Topology(hosts, shards), for_devices=for_devices)
        for size in sizes:
            check_sum(adder, bucket_of(shards, size, dtype), shards)
        return sent_abroad(group, hosts)

    topology = Topology(hosts, LogicalShards(count, 0, len(hosts)))
    told = topology.hierarchical_bytes(dtype.itemsize * sum(sizes), 4 * sum(sizes))
    assert sum(run_ranks(len(hosts), work)) == told


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("owners", [(2, 0, 3, 1), (3, 1, 0, 2, 1, 3)])
def test_each_way_to_add_up_follows_the_table_of_owners(
    owners: tuple[int, ...], dtype: torch.dtype
) -> None:
    def work(group: RankGroup) -> None:
        shards = LogicalShards(len(owners), group.rank, group.world_size, owners)
        on_host, apart = OrderedSum(group, shards), OrderedSum(group.sub(group.ranks), shards)
        for adder in (on_host, apart, HierarchicalSum(group, Topology("aabb", shards))):
            for bucket in [bucket_of(shards, size, dtype) for size in (100, 2 * ELEMENTS)]:
                check_sum(adder, bucket, shards)

    run_ranks(4, work)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("hosts", "tolerance", "copies", "said"),
    [
        ("aabb", float("inf"), 2, "hierarchical: the largest bucket takes"),
        ("aabb", 0, 4, "1.2 MB between hosts; hierarchically"),
        ("abc", float("inf"), 4, "would save no bytes"),
    ],
)
def test_all_ranks_choose_alike_after_their_first_steps(
    hosts: str, tolerance: float, copies: int, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: list[str] = []
    monkeypatch.setattr(sum_choice, "say", lines.append)
    monkeypatch.setattr(sum_choice, "TOLERANCE", tolerance)

    def work(group: RankGroup) -> list[int]:
        group.host = hosts[group.rank]
        shards = LogicalShards(len(hosts), group.rank, len(hosts))
        adder = OrderedSum(group.sub(group.ranks), shards)  # a subgroup shares no memory
        buckets = [bucket_of(shards, ELEMENTS + more) for more in (-12, 12)]
        sent = [0]
        for _ in range(MEASURE_AFTER + 2 * TRIALS + 1):
            for bucket in buckets:
                check_sum(adder, bucket, shards)
            sent.append(sent_abroad(group, hosts))
        return sent

    by_step = torch.tensor(run_ranks(len(hosts), work)).sum(0).diff().tolist()
    gradient_bytes = 2 * 4 * ELEMENTS
    assert by_step[:MEASURE_AFTER] == [4 * gradient_bytes] * MEASURE_AFTER
    assert by_step[-1] == copies * gradient_bytes
    (line,) = lines
    assert said in line


def in_racks(racks: str) -> list[Location]:
    return [Location(rack=rack) for rack in racks]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("racks", "flat", "hierarchical"), [("xxxyyy", 6, 2), ("xxyyzz", 8, 4), ("xyxyxy", 6, 6)]
)
def test_sums_cross_racks_as_rarely_as_the_order_of_shards_allows(
    racks: str, flat: int, hierarchical: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With one rank on each host, only the racks make a difference. Bytes are multiples of the gradients."""
    lines: list[str] = []
    monkeypatch.setattr(sum_choice, "say", lines.append)
    monkeypatch.setattr(sum_choice, "TOLERANCE", float("inf"))
    hosts = "abcdef"

    def work(group: RankGroup) -> list[int]:
        group.host, group.locations = hosts[group.rank], in_racks(racks)
        shards = LogicalShards(len(hosts), group.rank, len(hosts))
        adder, bucket = OrderedSum(group.sub(group.ranks), shards), bucket_of(shards, ELEMENTS)
        sent = [0]
        for _ in range(MEASURE_AFTER + 2 * TRIALS + 1):
            check_sum(adder, bucket, shards)
            sent.append(sent_abroad(group, racks))
        return sent

    by_step = torch.tensor(run_ranks(len(hosts), work)).sum(0).diff().tolist()
    assert (by_step[0], by_step[-1]) == (flat * 4 * ELEMENTS, hierarchical * 4 * ELEMENTS)
    topology = Topology(hosts, LogicalShards(6, 0, 6), in_racks(racks))
    assert topology.flat_bytes(6, "rack") == 6 * flat
    assert topology.hierarchical_bytes(1, 1, "rack") == hierarchical
    assert choose_by_bytes(topology, torch.float32)[0] == (hierarchical < flat)
    assert ("between racks" if hierarchical < flat else "would save no bytes") in lines[0]


@pytest.mark.parametrize(("time_s", "is_chosen"), [(0.5, True), (1.05, True), (1.5, False)])
def test_fewer_bytes_win_unless_they_are_clearly_slower(time_s: float, is_chosen: bool) -> None:
    assert choose(Cost(1.0, 200), Cost(time_s, 100))[0] is is_chosen


def times_a_ring(hosts: str, dtype: torch.dtype, owners: tuple[int, ...] = ()) -> float:
    """The bytes between hosts of the sum that accelerators choose."""
    topology = Topology(hosts, LogicalShards(len(owners or hosts), 0, len(hosts), owners))
    elements = 100 * len(hosts)
    size_bytes = elements * dtype.itemsize
    sent = topology.flat_bytes(size_bytes)
    if choose_by_bytes(topology, dtype)[0]:
        sent = topology.hierarchical_bytes(size_bytes, 4 * elements)
    return sent / topology.ring_bytes(size_bytes)


def in_order(hosts: int, ranks: int) -> str:
    return "".join(chr(ord("a") + host) * ranks for host in range(hosts))


@pytest.mark.parametrize("ranks", [1, 2, 4, 8])
def test_accelerators_send_little_more_than_a_ring_between_hosts(ranks: int) -> None:
    assert all(times_a_ring(in_order(hosts, ranks), torch.float32) <= 1 for hosts in range(2, 33))
    assert all(times_a_ring(in_order(hosts, ranks), torch.bfloat16) <= 1.3 for hosts in range(2, 5))
    assert times_a_ring(in_order(32, ranks), torch.bfloat16) < 1.5


@pytest.mark.parametrize(
    ("hosts", "owners", "dtype", "times"),
    [
        (in_order(4, 8), (), torch.float32, 0.77),
        (in_order(4, 8), (), torch.bfloat16, 1.16),
        (in_order(8, 8), (), torch.bfloat16, 1.33),
        # The ranks of the second host are gone, and the others compute their shards.
        (
            in_order(3, 8),
            (*range(8), 0, 1, 2, 8, 9, 10, 16, 17, *range(8, 24)),
            torch.float32,
            1.04,
        ),
        # A rank in the middle of a host was replaced on another host; then two of them.
        ("aaadaaaa" + in_order(4, 8)[8:], (), torch.float32, 1.03),
        ("aaadaaaabbbdbbbb" + in_order(4, 8)[16:], (), torch.float32, 1.29),
        ("aaadaaaa" + in_order(4, 8)[8:], (), torch.bfloat16, 1.68),
        ("abcd" * 8, (), torch.float32, 4.39),
    ],
)
def test_half_precision_and_scattered_shards_cost_more(
    hosts: str, owners: tuple[int, ...], dtype: torch.dtype, times: float
) -> None:
    assert times_a_ring(hosts, dtype, owners) == pytest.approx(times, abs=0.005)


@pytest.mark.slow
def test_a_job_on_two_hosts_loses_ranks_and_ends_as_on_one(agent: AgentStub) -> None:
    model = {"hidden": 400, "layers": 4}
    spec = job(steps=26, model="mlp", model_options=model, checkpointing={"enabled": False})
    apart = replace(spec, entrypoint="tests.runtime.training.gradients.two_hosts:TwoHosts")
    kills = Kill(2, step=10, exchange=3), Kill(3, step=15, exchange=4, replace=False)
    played = play(agent, apart, *kills, nodes="aabb")
    assert played.digest == play(agent, spec).digest
    assert played.steps_lost == [0, 0]
    assert agent.log(played.ranks[0]).count("Sums between hosts are hierarchical") == 2
