"""The bits and the bytes of large collectives between hosts."""

from __future__ import annotations

from functools import reduce

import pytest
import torch

from distroml.runtime.script.inside.restore.replay.collectives import network
from distroml.runtime.script.inside.restore.replay.collectives.network import Network
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind, Operation
from distroml.runtime.script.inside.restore.replay.collectives.peers import Peers
from distroml.runtime.training.communication.backends.gloo import RankGroup
from tests.runtime.worker.rank_threads import run_ranks


@pytest.mark.parametrize("size", [2, 4])
def test_sums_are_in_the_order_of_ranks_and_take_the_bytes_of_a_ring(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "MESSAGE_BYTES", 1000)
    cases = [torch.randn(size, length).bfloat16() for length in (1, 10_007, 1001)]

    def add(group: RankGroup) -> int:
        line = Network(Peers(group), "world")
        for rows in cases:
            sent, total = rows[group.rank].clone(), torch.empty_like(rows[0])
            line.reduce(Operation(Kind.GRADIENTS, sent, None, "SUM"), total.view(torch.uint8))
            assert torch.equal(total, reduce(torch.add, rows))
            assert torch.equal(sent, rows[group.rank])
        return group.bytes_sent

    ring_bytes = 2 * (size - 1) / size * sum(rows[0].nbytes for rows in cases)
    assert run_ranks(size, add) == pytest.approx([ring_bytes] * size, rel=0.01)


@pytest.mark.parametrize("size", [2, 4])
def test_no_rank_sends_a_broadcast_more_than_once(size: int) -> None:
    expected = torch.randint(256, (10_007,), dtype=torch.uint8)

    def broadcast(group: RankGroup) -> int:
        values = expected * (group.rank == 1)
        Network(Peers(group), "world").broadcast(values, 1)
        assert torch.equal(values, expected)
        return group.bytes_sent

    assert max(run_ranks(size, broadcast)) == len(expected)
