"""Finishes a mesh step after its passes, through the same ``dist.backward`` and optimizer path as other strategies."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any

import torch

from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.mesh.passes import Report
from distroml.runtime.training.strategies.mesh.pipeline import calls
from distroml.runtime.training.strategies.mesh.pipeline.buffers import Buffers
from distroml.runtime.training.strategies.mesh.pipeline.packing import cloned


class Update:
    """A replacement for ``train_step`` that replays each micro-batch's reported results, and then runs the optimizer.

    Args:
        has_own_step: whether to run the adapter's ``train_step`` for the last micro-batch, with a model that returns
            the reported outputs.
    """

    def __init__(
        self, adapter: FrameworkAdapter, reports: Iterable[Report], *, has_own_step: bool
    ) -> None:
        self._adapter, self._has_own_step = adapter, has_own_step
        self._reports = deque(reports)

    def __call__(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        report = self._reports.popleft()

        def forward(*_args: Any, **_kwargs: Any) -> Any:
            if dist.is_concluded:
                raise calls.needs_one_pass("calls the model after dist.backward")
            calls.set_random_state(report.random, dist.device)
            return cloned(report.outputs)

        def backward(*_args: Any, **_kwargs: Any) -> None:
            if dist.is_concluded:
                raise calls.needs_one_pass("calls dist.backward several times")
            if report.buffers:
                Buffers(state.model).put(report.buffers)
            dist.backward(torch.tensor(report.loss, dtype=torch.float64), **report.metrics)

        if self._has_own_step and not self._reports:
            stand_in: Any = calls.UpdateDist(dist, backward)
            with calls.forwarding(state.model, forward):
                return self._adapter.train_step(state, batch, stand_in)
        backward()
        for optimizer in optimizers_of(state).values():
            optimizer.step()
        return state, {}
