"""What the sums of DDP's buckets would ask of NCCL for a large model, counted on the meta device."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from distroml.runtime.script.in_place.collectives.device_sum import MAX_BATCH_BYTES, DeviceSum
from tests.runtime.training.gradients.test_budgets import (
    GPUS_PER_HOST,
    MODELS,
    CountingGroup,
    parameters,
)

META = torch.device("meta")


class CountingHosts(CountingGroup):
    between_hosts_bytes = 0

    def post(self, sends, receives, route):
        for values, rank in sends:
            if rank // GPUS_PER_HOST != self.rank // GPUS_PER_HOST:
                self.between_hosts_bytes += values.nbytes
        return super().post(sends, receives, route)


def buckets_of_ddp(model: str, dtype: torch.dtype) -> list[Tensor]:
    """Each is one launch of DDP. Their lengths are odd, as after a layer with a single output."""
    tensors = parameters(model, dtype)[::-1]
    groups, _ = dist._compute_bucket_assignment_by_size(tensors, [2**20, 25 * 2**20])
    return [tensors[0].new_empty(1 + sum(tensors[at].numel() for at in each)) for each in groups]


def summed(buckets: list[Tensor], ranks: int, rank: int) -> CountingHosts:
    group = CountingHosts(ranks, rank)
    sums = DeviceSum(group, META, [each // GPUS_PER_HOST for each in range(ranks)]).enqueue(buckets)
    assert [(len(each), each.device) for each in sums] == [(len(each), META) for each in buckets]
    return group


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("ranks", "rank"), [(6, 3), (16, 3), (16, 11), (24, 11)])
@pytest.mark.parametrize("model", MODELS)
def test_any_batch_is_aligned_and_takes_at_most_twice_the_launches_of_ddp(
    model: str, ranks: int, rank: int, dtype: torch.dtype
) -> None:
    buckets = buckets_of_ddp(model, dtype)
    for count in (1, 2, 4):
        group = summed(buckets[:count], ranks, rank)
        assert 0 < group.launches <= 2 * count
        assert all(each.storage_offset() % 16 == 0 and each.is_meta for each in group.messages)


@pytest.mark.parametrize("rank", [3, 11])
def test_a_batch_crosses_between_two_hosts_once_in_each_direction(rank: int) -> None:
    batch = buckets_of_ddp("7B", torch.float32)[:2]
    size_bytes = sum(bucket.nbytes for bucket in batch)
    assert size_bytes <= MAX_BATCH_BYTES
    sent_bytes = summed(batch, 16, rank).between_hosts_bytes
    assert GPUS_PER_HOST * sent_bytes == pytest.approx(size_bytes, rel=0.001)
