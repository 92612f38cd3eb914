"""Which step counts as the first with a loss that is not finite, and which tensors make a checkpoint so."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from torch import nn

from distroml.runtime.checkpoint.finite import is_finite
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.training.loop.finiteness import MAX_SKIPPED_STEPS, LossRecord, finite_check
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.state.values.tensor_bytes import dtype_name, tensor_view
from tests.runtime.worker.loops import Plain, ranks_of, train

NAN, INF = math.nan, math.inf


def stored(name: str, tensor: torch.Tensor) -> TensorBytes:
    return TensorBytes(name, dtype_name(tensor.dtype), tuple(tensor.shape), tensor_view(tensor))


@pytest.mark.parametrize(
    "dtype", [torch.half, torch.bfloat16, torch.float, torch.double, torch.cfloat]
)
def test_bytes_are_finite_where_torch_says_so(dtype: torch.dtype) -> None:
    largest = torch.finfo(dtype).max
    for value in (NAN, -NAN, INF, -INF, largest, -largest, 0.0, -0.0):
        for beside in ([], [1.0], [-1.0], [1.0, -1.0], [largest] * 99):
            tensor = torch.tensor([*beside, value], dtype=dtype)
            assert is_finite(stored("", tensor)) == bool(tensor.isfinite().all()), tensor
    assert is_finite(stored("", torch.empty(0, dtype=dtype)))


@pytest.mark.parametrize(
    ("losses", "is_scaled", "meanwhile", "at_the_end", "spoils"),
    [
        ([1, 1], False, None, None, False),
        ([1, INF], False, 2, 2, True),
        ([1, NAN, 1, NAN, 1], False, 2, 2, False),
        ([INF, NAN, 1], True, None, None, False),
        ([1, NAN], True, None, 2, False),
        ([NAN, 1, NAN, NAN], True, None, 3, True),
        ([NAN, 1, *[NAN] * MAX_SKIPPED_STEPS, 1], True, 3, 3, False),
    ],
)
def test_skipped_steps_count_only_if_no_finite_one_follows_soon(
    losses: list[float],
    is_scaled: bool,
    meanwhile: int | None,
    at_the_end: int | None,
    spoils: bool,
) -> None:
    record = LossRecord()
    for step, loss in enumerate(losses, start=1):
        record = record.after(step, loss, is_scaled=is_scaled)
    assert (record.first_step, record.at_the_end) == (meanwhile, at_the_end)
    assert record.spoils(len(losses)) == spoils


def test_masks_and_values_may_be_infinite_and_what_is_trained_may_not() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model[0].bias.requires_grad_(False)
    passes = finite_check(TrainState(model, None, model), LossRecord())
    free = ["model.mask", "model.0.bias", "values/values/best"]
    bound = ["model.0.weight[0:1,0:2]", "model.1.running_var", "optimizer.0.weight.exp_avg_sq"]
    assert [name for name in free + bound if passes(stored(name, torch.tensor([INF])))] == free


class Shown(Plain):
    """Only rank 1 returns an infinite loss, in the third step."""

    def train_step(self, state: TrainState, batch: Any, dist: Any) -> Any:
        super().train_step(state, batch, dist)
        return state, {"loss": INF if (dist.rank, dist.step) == (1, 2) else 1.0}


class OwnScaler(Plain):
    def build_model(self, spec: Any) -> nn.Module:
        self.scaler = torch.amp.GradScaler("cpu")
        return super().build_model(spec)

    def train_step(self, state: TrainState, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        loss = self.loss(self.forward(state.module, batch), batch) * (INF if dist.step == 2 else 1)
        dist.backward(self.scaler.scale(loss))
        self.scaler.step(state.optimizer)
        self.scaler.update()
        return state, {}


@pytest.mark.integration
@pytest.mark.parametrize(("adapter", "step"), [(Shown, 3), (OwnScaler, None)])
def test_all_ranks_know_the_step_and_one_says_it_once(
    adapter: type[Plain], step: int | None, capfd: pytest.CaptureFixture[str]
) -> None:
    ranks = ranks_of(adapter, 2)
    train(ranks, 6)
    assert ranks[0].link.series("loss")[3] == INF
    assert [one.run.control.losses.at_the_end for one in ranks] == [step, step]
    assert capfd.readouterr().out.count("the loss was first not finite at step 3") == bool(step)
    ranks[0].run.reset_for_new_job()
    assert ranks[0].run.control.losses == LossRecord(), "another job counts for itself"
