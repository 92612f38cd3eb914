"""The bytes that a large model's weights and state put on NCCL and on Gloo, counted on the meta device."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.collectives.device_rounds import (
    ROUND_BYTES,
    in_rounds,
)
from distroml.runtime.script.inside.restore.replay.collectives.device_sum import DeviceSum
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind, Operation
from distroml.runtime.script.inside.restore.replay.recovery.gpus import Landing, homes_of
from distroml.runtime.script.inside.restore.replay.recovery.transfer import send_value
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Tensors
from distroml.runtime.script.inside.restore.replay.snapshots.trained.tensors import Trained
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.recovery import striped_transfer
from distroml.runtime.training.recovery.device_transfer import DEVICE_ROUND_BYTES, Delivery
from tests.runtime.script.inside.restore.replay.collectives.test_budgets import buckets_of_ddp
from tests.runtime.training.gradients.test_budgets import GPUS_PER_HOST, CountingGroup, parameters

META = torch.device("meta")
DDP_BROADCAST_BYTES = 250 * 2**20
jobs = pytest.mark.parametrize(
    ("model", "dtype", "ranks"), [("7B", torch.float32, 16), ("70B", torch.bfloat16, 512)]
)


class Transports(CountingGroup):
    """A rank whose peers answer each message in host memory with the same bytes."""

    sub = Group.sub
    all_gather = Group.all_gather

    def __init__(self, world_size: int, rank: int) -> None:
        super().__init__(world_size, rank)
        self.gloo_bytes, self.nccl_launches = 0, list[int]()

    def post(self, sends, receives, route):
        self.gloo_bytes += sum(values.nbytes for values, _ in sends if values.is_cpu)
        if size_bytes := sum(values.nbytes for values, _ in sends if values.is_meta):
            assert route.in_turn, "any other message would go through the host"
            self.nccl_launches.append(size_bytes)
        for values, _ in receives:
            if values.is_cpu:
                values.copy_(sends[0][0] if sends else torch.zeros_like(values))
        return SimpleNamespace(wait=lambda: None)

    def enqueue_broadcast(self, values: Tensor, source: int = 0) -> None:
        assert values.is_meta
        self.nccl_launches.append(values.nbytes)

    all_gather_rows = enqueue_broadcast


def executed(operation: Operation, line: Transports) -> Tensor:
    hosts = [rank // GPUS_PER_HOST for rank in range(line.world_size)]
    return in_rounds(operation, line, DeviceSum(line, META, hosts), line.confirm)


@jobs
def test_the_first_weights_go_through_nccl_once_in_bounded_rounds(
    model: str, dtype: torch.dtype, ranks: int
) -> None:
    weights, line = parameters(model, dtype), Transports(ranks, 3)
    groups, _ = dist._compute_bucket_assignment_by_size(weights, [DDP_BROADCAST_BYTES])
    for group in groups:
        bucket = weights[0].new_empty(sum(weights[at].numel() for at in group))
        result = executed(Operation(Kind.BROADCAST, bucket, 0), line)
        assert result.untyped_storage() is bucket.untyped_storage()
    assert sum(line.nccl_launches) == sum(weight.nbytes for weight in weights)
    assert (line.gloo_bytes, max(line.nccl_launches)) == (0, ROUND_BYTES)


@pytest.mark.parametrize("ranks", [16, 512])
def test_a_large_gather_goes_through_nccl_once(ranks: int) -> None:
    line, own = Transports(ranks, 3), torch.empty(ROUND_BYTES // ranks // 4, device=META)
    result = executed(Operation(Kind.GATHER, own), line)
    assert (result.device, line.nccl_launches, line.gloo_bytes) == (META, [ROUND_BYTES], 0)


def state_of(weights: list[Tensor], *, is_updated: bool) -> Tensors:
    named = {str(at): weight for at, weight in enumerate(weights)}
    adam = {
        at: {
            "step": torch.tensor(1.0),
            "mean": one.new_empty(one.shape),
            "square": one.new_empty(one.shape),
        }
        for at, one in enumerate(weights)
    }
    if not is_updated:
        return Tensors(Trained.of(named, [adam]), {})
    old = {name: weight.new_empty(weight.shape) for name, weight in named.items()}
    return Tensors(Trained.of(old, [adam])._replace(updated=named), {})


@pytest.mark.integration
@jobs
def test_a_newcomer_gets_its_state_and_the_sums_through_nccl(
    model: str, dtype: torch.dtype, ranks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare = striped_transfer._Chain._wrong_among
    monkeypatch.setattr(  # the meta device has no values to compare
        striped_transfer._Chain,
        "_wrong_among",
        lambda chain, blocks, sums: compare(chain, blocks, torch.zeros_like(sums, device="cpu")),
    )
    weights, sums = parameters(model, dtype), buckets_of_ddp(model, dtype)
    state, holders = state_of(weights, is_updated=True), range(striped_transfer.MAX_SENDERS)
    lines = [Transports(ranks, rank) for rank in holders]
    for line in lines:
        send_value(line, lambda: sums, [0], [ranks - 1], Delivery(META))
        send_value(line, lambda: state, holders, [ranks - 1], Delivery(META), homes_of=homes_of)
    launches = [size_bytes for line in lines for size_bytes in line.nccl_launches]
    assert sum(launches) == sum(tensor.nbytes for tensor in [*4 * weights, *sums])
    assert max(launches) <= DEVICE_ROUND_BYTES
    assert sum(line.gloo_bytes for line in lines) < sum(launches) / 100_000


@pytest.mark.parametrize("has_optimizer_state", [False, True])
@pytest.mark.parametrize("is_updated", [False, True])
def test_a_newcomer_takes_no_more_gpu_memory_than_the_lost_rank_had(
    is_updated: bool, has_optimizer_state: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "distroml.runtime.script.inside.restore.replay.recovery.gpus.has_room", lambda *_: True
    )
    own, state = (
        torch.empty(8, 8, device=META),
        state_of([torch.empty(8, 8, device=META)], is_updated=is_updated),
    )
    arriving = [state.trained.weights["0"], *state.trained.slots[1:]]
    homes = [homes_of(state).get(id(tensor)) for tensor in arriving]
    landing = Landing({"0": own}, has_optimizer_state, None)
    weight, *slots = landing.places([(own.dtype, (8, 8))] * 3, homes, META)
    assert weight is None if is_updated else weight.untyped_storage() is own.untyped_storage()
    assert [slot is None for slot in slots] == [has_optimizer_state] * 2
