"""What adapters keep for one step, or for the log, is neither refused nor searched."""

from __future__ import annotations

import tracemalloc
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from distroml.runtime.training.step.undo.step_start import StepStart
from tests.runtime.training.state.changes import kinds
from tests.runtime.training.state.changes.test_state import STEPS, assert_as_plain
from tests.runtime.training.strategies.sharding.generations import train


class Leaky(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.potential: Any = 0.0

    def forward(self, inputs: Tensor) -> Any:
        self.potential = 0.5 * self.potential + inputs
        return self.potential


class ResetsLate(kinds.with_layer(Leaky)):  # type: ignore[misc]
    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        result = super().train_step(state, batch, dist)
        state.model[1].potential = 0.0
        return result


class LogsInHooks(kinds.Base):
    def build_model(self, spec: Any) -> Any:
        model: Any = super().build_model(spec)
        self.means: list[float] = []
        model[0].peaks = []
        model[0].register_forward_hook(lambda _, __, out: self.means.append(out.mean().item()))
        model[0].register_forward_hook(lambda one, _, out: one.peaks.append(out.max().item()))
        return model


class KeepsDist(kinds.Base):
    smooth = 0.0

    def train_step(self, *arguments: Any) -> Any:  # type: ignore[override]
        return self._step(*arguments)

    def _step(self, state: Any, batch: Any, dist: Any) -> Any:
        self.dist = dist
        state.optimizer.zero_grad()
        loss = self.loss(state.module(batch[0]), batch)
        self.dist.backward(loss)
        state.optimizer.step()
        self.smooth = 0.9 * self.smooth + 0.1 * loss.item()
        return state, {"smooth": self.smooth}


class Scripted(kinds.Base):
    def build_model(self, spec: Any) -> Any:
        layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).eval()
        self.teacher = torch.jit.trace(layers, torch.zeros(2, 4))  # type: ignore[no-untyped-call]
        return super().build_model(spec)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("kind", [ResetsLate, LogsInHooks, KeepsDist, Scripted])
def test_harmless_state_changes_train_as_in_a_plain_loop(kind: Any) -> None:
    trained = train(kind, 2, steps=STEPS, hyperparameters={"accumulate": 2})
    assert_as_plain(kind, trained.state.tensors)


def test_a_step_copies_neither_the_records_of_a_history_nor_a_table() -> None:
    class Recorder:
        def __init__(self) -> None:
            self.records, self.table = [{"step": at} for at in range(20_000)], np.zeros(10**6)

        state_dict = load_state_dict = dict

    adapter: Any = kinds.Base()
    adapter.recorder = Recorder()
    state = adapter.new_state()
    tracemalloc.start()
    start = StepStart(state, state.model.modules())
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    adapter.recorder.records.append({})
    start.restore(state)
    assert len(adapter.recorder.records) == 20_000
    assert peak < 10**6
