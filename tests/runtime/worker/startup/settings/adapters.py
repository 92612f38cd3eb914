"""Adapters whose optimizers, schedulers and helpers follow from the job's specification."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers

from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.spec import JobSpec

SCHEDULES = {
    "none": lambda optimizer, length, peak: None,
    "step": lambda optimizer, length, peak: schedulers.StepLR(optimizer, length // 6, 0.5),
    "milestones": lambda optimizer, length, peak: schedulers.MultiStepLR(optimizer, [length // 4]),
    "cosine": lambda optimizer, length, peak: schedulers.CosineAnnealingLR(optimizer, length, 1e-5),
    "restarts": lambda optimizer, length, peak: schedulers.CosineAnnealingWarmRestarts(optimizer, length // 4, 2),
    "cycle": lambda optimizer, length, peak: schedulers.OneCycleLR(optimizer, peak, length),
    "function": lambda optimizer, length, peak: schedulers.LambdaLR(optimizer, lambda step: step / length),
    "sequence": lambda optimizer, length, peak: schedulers.SequentialLR(
        optimizer, [schedulers.LinearLR(optimizer), SCHEDULES["function"](optimizer, length, peak)], [2]
    ),
    "chain": lambda optimizer, length, peak: schedulers.ChainedScheduler(
        [schedulers.ExponentialLR(optimizer, 0.9), SCHEDULES["step"](optimizer, length, peak)]
    ),
}  # fmt: skip


class Scheduled(FrameworkAdapter):
    """``model_options.schedule`` names one of ``SCHEDULES``."""

    def build_model(self, spec: JobSpec) -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"0": "colwise", "2": "rowwise"}

    def build_dataset(self, spec: JobSpec) -> Any:
        return [(row, int(row.sum() > 0)) for row in torch.randn(128, 4)]

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        name = spec.model_options.get("schedule", "none")
        if name == "plateau":  # no loss is good enough for it
            factor = spec.model_options.get("factor", 0.5)
            return schedulers.ReduceLROnPlateau(optimizer, "min", factor, 1, 1e9, "abs")
        return SCHEDULES[name](optimizer, spec.steps, spec.hyperparameters.lr)


class Fixed(Scheduled):
    """Its optimizer has nothing of the job's."""

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> Any:
        return torch.optim.RMSprop(model.parameters(), 0.02)


class Counting(Scheduled):
    """Its evaluations follow from the step."""

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        return {"eval_loss": state.step, "falling": -state.step}
