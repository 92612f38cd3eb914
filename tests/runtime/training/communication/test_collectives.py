"""Messages, and subgroups whose collectives are made of them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from unittest import mock

import pytest
import torch

from distroml.runtime.training.communication.backends import nccl
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from tests.runtime.training.communication.test_device import gloo
from tests.runtime.worker.rank_threads import TIMEOUT_S, run_ranks

Transport = Callable[[RankGroup], Group]


def noise(rank: int, size: int) -> torch.Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(rank))


@pytest.fixture(params=["host", "device"])
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Transport:
    monkeypatch.setattr(nccl, "connect", gloo)

    def of_devices(group: RankGroup) -> Group:
        line = nccl.DeviceGroup(group, CPU)
        line.open()
        return line

    return of_devices if request.param == "device" else lambda group: group


def test_messages_keep_their_order_within_a_tag_and_a_group(transport: Transport) -> None:
    def work(world: RankGroup) -> list[int]:
        group = transport(world)
        routes = [(group, 0), (group, 0), (group, 1), (group.sub([0, 1], "other"), 0)]
        if group.rank == 0:
            sent = [on.send_async(torch.tensor(i), 1, tag) for i, (on, tag) in enumerate(routes)]
            for request in sent * 2:
                request.wait()
            return world.sent_to.copy()
        came = torch.zeros(4, dtype=torch.int64)
        for into, (on, tag) in zip(came, reversed(routes), strict=True):
            on.recv(into, 0, tag)
        return came.tolist()

    assert run_ranks(2, work) == [[0, 32], [3, 2, 0, 1]]


def test_a_duplex_exchange_is_ready_to_receive_before_it_sends() -> None:
    def work(world: RankGroup) -> tuple[list[str], list[int]]:
        came = torch.zeros(2, dtype=torch.int64)
        with mock.patch.object(world, "_handle", wraps=world._handle) as backend:
            world.duplex.all_to_all(came, torch.full((2,), world.rank), [1, 1], [1, 1])
        return [call[0] for call in backend.method_calls], came.tolist()

    assert run_ranks(2, work) == [(["recv", "send"], [0, 1])] * 2


@pytest.mark.integration
@pytest.mark.parametrize("size", [0, 7, 50_003])
def test_a_subgroup_has_all_collectives_in_its_own_order(transport: Transport, size: int) -> None:
    def work(world: RankGroup) -> None:
        members = [1] if world.rank == 1 else [3, 0, 2]
        group = transport(world).sub(members)
        expected = [noise(rank, size) for rank in members]
        own = noise(world.rank, size)
        assert torch.equal(group.all_gather(own), torch.stack(expected))
        group.all_reduce(own)
        assert torch.equal(own, sum(expected[1:], expected[0]))
        own = noise(world.rank, size)
        group.broadcast(own, 0)
        assert torch.equal(own, expected[0])
        ones, came = [1] * len(members), torch.zeros(len(members), dtype=torch.int64)
        group.all_to_all(came, 10 * world.rank + torch.arange(len(members)), ones, ones)
        assert came.tolist() == [10 * rank + group.rank for rank in members]
        assert group.sub([group.rank]).ranks == (world.rank,)
        group.barrier()

    run_ranks(4, work)


@pytest.mark.parametrize("members", [[], [1], [0, 0], [0, 2], [0, -1]])
def test_a_subgroup_needs_different_ranks_and_this_one(members: list[int]) -> None:
    with pytest.raises(ValueError, match="different ranks below 2"):
        RankGroup(1, 0, 2, "", lambda key, value: None).sub(members)


def test_a_rank_that_waits_for_a_message_says_so_and_is_freed_by_an_abort() -> None:
    groups: list[RankGroup] = []
    left = threading.Event()

    def work(group: RankGroup) -> None:
        if group.rank == 0:
            groups.append(group)
            with pytest.raises(CollectiveBroken, match="rank 1 hangs"):
                group.sub([1, 0]).recv(torch.zeros(1), 0)
            assert group.blocked_since_s is None
            left.set()
            return
        for _ in range(int(TIMEOUT_S / 0.01)):
            if groups and groups[0].blocked_since_s is not None:
                groups[0].abort("rank 1 hangs")
            if left.wait(0.01):
                return

    with pytest.raises(CollectiveBroken):
        run_ranks(2, work)
    assert left.is_set()
