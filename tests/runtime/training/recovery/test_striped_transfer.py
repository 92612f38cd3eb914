"""Large tensors come from all survivors at once, and arrive as the source has them."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.runtime.training.recovery.state_transfer import FIRST_BYTES, Transfer, pack
from distroml.runtime.training.recovery.striped_transfer import choose_senders, replicate
from distroml.runtime.training.state.train_state import StateBlob
from tests.runtime.worker.rank_threads import run_ranks

ROUND_BYTES = 32 * 1024
DELIVERY = Delivery(most_bytes=ROUND_BYTES)
VALUES = torch.randn(100_000, generator=torch.Generator().manual_seed(0))
TENSORS = [
    VALUES,
    VALUES[1:5000],
    VALUES[:6000].view(60, 100).t(),
    VALUES[:3].bfloat16(),
    VALUES[:0],
    VALUES[7],
]
STATE_BYTES = sum(tensor.nbytes for tensor in TENSORS)


def blank() -> list[torch.Tensor]:
    return [torch.zeros(tensor.shape, dtype=tensor.dtype) for tensor in TENSORS]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("senders", "receivers"), [([2, 0, 3], [1]), ([1], [0, 2, 3]), ([3, 1], [0, 2]), ([0], [3])]
)
def test_senders_share_the_work_and_no_rank_sends_more_than_one_state(
    senders: list[int], receivers: list[int]
) -> None:
    def take_part(group: RankGroup) -> int:
        own = blank() if group.rank in receivers else TENSORS
        replicate(group, own, senders, receivers, DELIVERY)
        assert all(map(torch.equal, own, TENSORS))
        return group.bytes_sent

    sent = run_ranks(4, take_part)
    assert max(sent) < 1.01 * STATE_BYTES
    assert max(sent[rank] for rank in senders) < (STATE_BYTES + ROUND_BYTES) / len(senders)


def test_the_source_corrects_what_another_sender_has_differently() -> None:
    def take_part(group: RankGroup) -> list[torch.Tensor]:
        own = [tensor.clone() for tensor in TENSORS] if group.rank < 2 else blank()
        if group.rank == 1:
            own[0].view(torch.int32)[::5000] ^= 1
        replicate(group, own, [0, 1], [2, 3], DELIVERY)
        return own

    for arrived in run_ranks(4, take_part)[2:]:
        assert all(map(torch.equal, arrived, TENSORS))


def test_bytes_that_keep_arriving_damaged_end_the_generation() -> None:
    def take_part(group: RankGroup) -> None:
        own = blank() if group.rank else TENSORS
        faulty = DELIVERY._replace(on_progress=lambda _: own[0][0].add_(1))
        group.break_off = lambda _, error: CollectiveBroken(error)  # the threads share all sockets
        with pytest.raises(CollectiveBroken, match="other bytes arrived than rank 0 sent"):
            replicate(group, own, [0], [1], faulty if group.rank else DELIVERY)

    run_ranks(2, take_part)


def test_senders_are_on_the_node_of_the_receiver_or_on_many_nodes() -> None:
    nodes = [node for node in "abc" for _ in range(8)]
    assert choose_senders(range(16), 16, nodes) == [0, 8, 1, 9, 2, 10, 3, 11]
    assert choose_senders(range(23), 23, nodes) == list(range(16, 23))
    assert choose_senders([2, 0], 1, ()) == [2, 0]


def test_a_state_arrives_in_the_offered_memory_and_tied_weights_travel_once() -> None:
    large = {"model.in": VALUES, "model.out": VALUES, "optimizer.in.mean": -VALUES}
    blob = StateBlob(large | {"model.bias": VALUES[:3]}, {"user": "x" * FIRST_BYTES})
    parcel, offered = pack(blob, 7, striped=large), torch.empty_like(VALUES)
    assert len(parcel.striped) == 2

    def take_part(group: RankGroup) -> Any:
        transfer = Transfer(group, 1, [0], DELIVERY, senders=[2])
        if group.rank == 0:
            return transfer.receive(lambda forms: {"model.in": offered})
        if group.rank == 1:
            return transfer.send(parcel)
        return transfer.attend(lambda: StateBlob({"model.in": VALUES}, {}))  # it lacks a tensor

    arrived = run_ranks(4, take_part)[0].blob
    assert arrived.tensors["model.in"] is offered
    assert arrived.values == blob.values
    torch.testing.assert_close(arrived.tensors, blob.tensors, rtol=0, atol=0)
