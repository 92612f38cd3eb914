"""Deliveries between hosts of several GPUs: the same sums, with no more bytes on the network than a ring has."""

from __future__ import annotations

from functools import reduce

import pytest
import torch
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.strategies.sharding import relays
from distroml.runtime.training.strategies.sharding.rounds import Delivery, rounds_of
from distroml.runtime.training.strategies.sharding.transport import Transport
from tests.runtime.worker.rank_threads import run_ranks

SHAPE = (1024, 1024)


def against_a_ring(deliveries: list[Delivery], hosts: list[int]) -> float:
    """A ring carries all pieces but one over each link, and one link leaves each host."""
    world, crossing_bytes = len(hosts), 0
    for phase in relays.relayed(deliveries, hosts):
        for rank in range(world):
            for one in rounds_of(phase, rank, world, 2**26, shared=False, on_gpu=True):
                sent = one.sent_bytes.items()
                crossing_bytes += sum(size for to, size in sent if hosts[to] != hosts[rank])
    piece_bytes = SHAPE[0] * SHAPE[1] * deliveries[0].dtype.itemsize
    return crossing_bytes / (len(set(hosts)) * (world - 1) * piece_bytes)


@pytest.mark.parametrize(("count", "gpus"), [(2, 2), (2, 8), (4, 4), (5, 2)])
def test_the_network_carries_little_more_than_for_a_ring(count: int, gpus: int) -> None:
    hosts = [host for host in range(count) for _ in range(gpus)]
    ranks = tuple(range(len(hosts)))
    gathers = [Delivery(one, SHAPE, torch.bfloat16, (one,), ranks) for one in ranks]
    sums = [Delivery(one, SHAPE, torch.float32, ranks, (one,)) for one in ranks]
    assert against_a_ring(gathers, hosts) <= 1
    assert against_a_ring(sums, hosts) <= 1.1


def test_shards_that_alternate_between_hosts_are_sent_directly() -> None:
    (phase,) = relays.relayed([Delivery(0, SHAPE, torch.float32, (0, 1, 2, 3), (0,))], "abab")
    assert [(one.sources, one.targets) for one in phase] == [((0, 1, 2, 3), (0,))]


DELIVERIES = [
    Delivery(0, (30, 7), torch.float32, (0, 1, 2, 3, 4, 5), (1,)),
    Delivery(1, (30, 7), torch.float32, (0, 0, 1, 2, 3, 3, 0, 1, 1, 4, 5), (5, 4, 2)),
    Delivery(2, (9, 5), torch.bfloat16, (0, 1, 2, 3, 4, 5), (2, 3)),
    Delivery(3, (), torch.float32, (1,), (0, 1, 2, 3, 4, 5)),
    Delivery(4, (), torch.float32, (0, 1, 2, 3, 4, 5), (5,)),
    Delivery(5, (0, 4), torch.float32, (0, 1, 2), (4,)),
]


def term_of(key: int, term: int) -> Tensor:
    generator = torch.Generator().manual_seed(100 * key + term)
    return torch.randn(DELIVERIES[key].shape, generator=generator)


def test_each_target_gets_the_sum_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relays, "MIN_CHUNK_BYTES", 64)

    def work(group: RankGroup) -> dict[int, Tensor]:
        transport = Transport(group, torch.device("cpu"), "aabbcc")
        transport.on_gpu = transport._relays = True
        mine = {one.key: torch.empty(one.shape) for one in DELIVERIES if group.rank in one.targets}
        transport.plan(DELIVERIES).enqueue(term_of, mine.__getitem__)
        return mine

    arrived = run_ranks(6, work)
    for key, _, dtype, sources, targets in DELIVERIES:
        terms = [term_of(key, term).to(dtype).float() for term in range(len(sources))]
        for rank in targets:
            assert torch.equal(arrived[rank][key], reduce(torch.add, terms).to(dtype).float())
