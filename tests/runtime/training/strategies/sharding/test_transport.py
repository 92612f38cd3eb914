"""Copies and ordered sums between ranks, through shared memory and over the network."""

from __future__ import annotations

from functools import reduce

import pytest
import torch
from torch import Tensor

from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.strategies.sharding import rounds, transport
from distroml.runtime.training.strategies.sharding.transport import Delivery, Transport
from tests.runtime.worker.rank_threads import run_ranks

DELIVERIES = [
    Delivery(0, (300, 7), torch.float32, (2, 0, 1, 0), (1,)),
    Delivery(1, (33, 5), torch.bfloat16, (0, 1, 2), (0, 2)),
    Delivery(2, (), torch.float32, (1,), (0, 1, 2)),
    Delivery(3, (2, 3000), torch.float32, (2,), (0,)),  # one row is larger than a round
    Delivery(4, (0, 4), torch.float32, (0,), (1,)),
]


def term_of(key: int, term: int) -> Tensor:
    return torch.randn(
        DELIVERIES[key].shape, generator=torch.Generator().manual_seed(10 * key + term)
    )


@pytest.mark.integration
@pytest.mark.parametrize(("shared", "own_bytes"), [(True, 2**20), (False, 2**20), (False, 300)])
def test_each_target_gets_the_sum_in_order(
    shared: bool, own_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "OWN_MESSAGE_BYTES", own_bytes)
    monkeypatch.setattr(rounds, "BLOCK_BYTES", 512)
    monkeypatch.setattr(transport, "HOST_ROUND_BYTES", 1024)
    monkeypatch.setattr(transport, "NETWORK_ROUND_BYTES", 4096)
    monkeypatch.setattr(transport, "ROUND_BYTES_PER_RANK", 0)
    if not shared:
        monkeypatch.setattr(shared_memory, "_make", lambda token, size_bytes: None)

    def work(group: RankGroup) -> dict[int, Tensor]:
        shipment = Transport(group, torch.device("cpu")).plan(DELIVERIES)
        assert len(shipment.rounds) > 3
        mine = {one.key: torch.empty(one.shape) for one in DELIVERIES if group.rank in one.targets}
        for _ in range(3):
            shipment.run(term_of, mine.__getitem__)
        return mine

    arrived = run_ranks(3, work)
    for key, _, dtype, sources, targets in DELIVERIES:
        terms = [term_of(key, term).to(dtype).float() for term in range(len(sources))]
        for rank in targets:
            assert torch.equal(arrived[rank][key], reduce(torch.add, terms).to(dtype).float())


@pytest.mark.parametrize("shared", [True, False])
def test_rounds_stay_small_however_large_the_tensors(shared: bool) -> None:
    ranks, limit_bytes = tuple(range(4)), 2**22
    sums = [Delivery(rank, (8192, 4096), torch.float32, ranks, (rank,)) for rank in ranks]
    planned = rounds.rounds_of(sums, 1, len(ranks), limit_bytes, shared=shared)
    assert max(one.most_bytes for one in planned) <= limit_bytes
    assert sum(one.sent_bytes.total() for one in planned) == 3 * 8192 * 4096 * 4


@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.parametrize("gathers", [True, False])
def test_many_ranks_all_work_in_each_round(gathers: bool, shared: bool) -> None:
    ranks, limit_bytes = tuple(range(256)), 2**26
    ends = [((rank,), ranks) if gathers else (ranks, (rank,)) for rank in ranks]
    deliveries = [Delivery(None, (256, 1024), torch.float32, *one) for one in ends]
    for one in rounds.rounds_of(deliveries, 7, len(ranks), limit_bytes, shared=shared):
        assert min(len(one.sent_bytes), len(one.received_bytes)) > 250
        assert one.most_bytes <= limit_bytes
