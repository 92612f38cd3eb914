"""What a live snapshot notices, and what protection costs at the sizes of large models."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from distroml.runtime.script.inside.elastic.recovery import live
from distroml.runtime.script.inside.elastic.recovery.live import LiveSnapshot
from distroml.runtime.script.inside.elastic.state.copying import SMALL_STATE_BYTES, CopySchedule
from distroml.runtime.script.inside.elastic.state.snapshot import Snapshot
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.state.train_state import StateBlob
from tests.runtime.training.gradients.test_budgets import parameters

HOST_BYTES_PER_S, DEVICE_BYTES_PER_S, FLOPS = 25e9, 2e12, 400e12
"""Roughly what an H100 achieves."""
TOKENS = 8192
"""For each GPU and step."""


def snapshot_of(tensors: dict[str, Tensor], *buffers: Tensor) -> LiveSnapshot:
    return LiveSnapshot(Snapshot(1, StateBlob(tensors, {}), {}, 1), buffers)


def alone() -> RankGroup:
    return RankGroup(1, 0, 1, "", lambda key, value: None)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
@pytest.mark.parametrize(
    "write",
    [
        lambda weight: weight.mul_(2),
        lambda weight: weight.data.neg_(),
        lambda weight: weight.data[-1, -1].add_(1),
        lambda weight: weight.data.copy_(weight.flip(0)),
        lambda weight: weight.numpy()[7].fill(0),
    ],
)
def test_writes_are_noticed(write: Callable[[Tensor], object], dtype: torch.dtype) -> None:
    values = torch.randn(1 + 301 * 301, dtype=dtype, generator=torch.Generator().manual_seed(0))
    weight = values[1:].view(301, 301)
    snapshot = snapshot_of({"weight": weight})
    snapshot.record_checksums(alone())
    assert snapshot.is_intact()
    write(weight)
    assert not snapshot.is_intact()


def test_small_tensors_buffers_and_replaced_memory_may_change() -> None:
    small, buffer, weight = torch.ones(3), torch.ones(300, 300), torch.ones(300, 300).t()
    snapshot = snapshot_of({"small": small, "buffer": buffer, "weight": weight}, buffer)
    snapshot.record_checksums(alone())
    small.zero_()
    buffer.zero_()
    weight.data = torch.zeros(300, 300)
    assert snapshot.is_intact()
    assert all(tensor.all() for tensor in snapshot.snapshot.shared.tensors.values())


def copies_in(steps: int, schedule: CopySchedule, size_bytes: int, step_s: float) -> int:
    copies = 0
    for _ in range(steps):
        schedule.stepped(step_s)
        if schedule.is_due:
            schedule.copied(size_bytes, size_bytes / HOST_BYTES_PER_S)
            copies += 1
    return copies


@pytest.mark.parametrize(
    ("every", "size_bytes", "step_s", "copies"),
    [(None, SMALL_STATE_BYTES, 0.001, 12), (None, 10**9, 10, 12), (1, 10**11, 1, 12), (4, 1, 1, 3)],
)
def test_cheap_and_requested_copies_are_made(
    every: int | None, size_bytes: int, step_s: float, copies: int
) -> None:
    assert copies_in(12, CopySchedule(every), size_bytes, step_s) == copies


@pytest.mark.parametrize(("model", "layers"), [("7B", 32), ("70B", 80)])
def test_protection_costs_at_most_three_percent_on_sixteen_gpus(model: str, layers: int) -> None:
    weights = parameters(model, torch.float32, layers=1) * layers
    # With Adam's two moments, and the gradients that a step leaves.
    state = {str(index): tensor for index, tensor in enumerate(weights * 4)}
    size_bytes = sum(tensor.nbytes for tensor in state.values())
    snapshot = snapshot_of(state)
    with (
        patch.object(live, "_row_sums", wraps=live._row_sums) as read,
        patch.object(live, "on_host", side_effect=lambda sums: torch.zeros(len(sums), 1)) as fetch,
        patch.object(live, "gather", return_value=[]),
    ):
        snapshot.record_checksums(SimpleNamespace(rank=0, world_size=16))
    read_bytes = sum(call.args[0].nbytes for call in read.call_args_list)
    fetched_bytes = sum(sums.nbytes for sums in fetch.call_args.args[0])
    assert read_bytes == pytest.approx(size_bytes / 16, rel=0.05)

    steps, step_s = 20_000, 6 * sum(map(torch.numel, weights)) * TOKENS / FLOPS
    copied_bytes = size_bytes * copies_in(steps, CopySchedule(None), size_bytes, step_s) / steps
    cost_s = (copied_bytes + fetched_bytes) / HOST_BYTES_PER_S + read_bytes / DEVICE_BYTES_PER_S
    assert cost_s <= 0.03 * step_s
