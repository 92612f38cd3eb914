"""What a job does around its model, written once for the plain loop and for the adapter."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from tests.runtime.training.generated.data import SHAPES, samples_of
from tests.runtime.training.generated.job import Job
from tests.runtime.training.generated.losses import LOSSES
from tests.runtime.training.generated.models import UNFREEZING_STEP
from tests.runtime.training.generated.optimizers import GROUPS, OPTIMIZERS, SCHEDULERS
from tests.runtime.training.generated.stateful import acts_after_update

CLIP_NORM, HELD_OUT = 0.3, 7
CLIPS = ("of_spec", "dist", "torch")
SECONDS = ("reference", "late_reference", "teacher_before", "average_after", "averaged_model")
"""A late reference is copied when the optimizer is built, the others with the model."""
TEACHING = ("reference", "late_reference", "teacher_before")


def listed(several: Any) -> list[Any]:
    return several if isinstance(several, list) else [] if several is None else [several]


def build_optimizer(job: Job, model: nn.Module) -> Any:
    built = OPTIMIZERS[job.optimizer](GROUPS[job.groups](model))
    for block in (one for one in model.modules() if acts_after_update(type(one))):
        listed(built)[-1].register_step_post_hook(lambda *_, one=block: one.after_update())
    return built


def build_scheduler(job: Job, optimizer: Any) -> Any:
    return SCHEDULERS[job.scheduler](listed(optimizer)[0]) if job.scheduler else None


def build_second(job: Job, model: nn.Module) -> nn.Module:
    if job.second == "averaged_model":
        return AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.7)).eval()
    return copy.deepcopy(model).requires_grad_(False).eval()


def forward(job: Job, model: nn.Module, batch: Any) -> Tensor:
    *inputs, _ = SHAPES[job.shape].opened(batch)
    return model(*inputs)


def loss(job: Job, scores: Tensor, batch: Any) -> Tensor:
    return LOSSES[job.loss].mean(scores, SHAPES[job.shape].opened(batch)[-1])


def count(job: Job, batch: Any) -> Tensor | int:
    """What the loss is a mean over."""
    return LOSSES[job.loss].count(SHAPES[job.shape].opened(batch)[-1])


def whole_loss(job: Job, model: nn.Module, second: Any, scores: Tensor, batch: Any) -> Tensor:
    """With the terms that need a model. Each is a mean over the same things as the loss, or the same for all samples."""
    total = loss(job, scores, batch)
    if job.second in TEACHING:
        with torch.no_grad():
            taught = forward(job, second, batch)
        total = total + 0.5 * loss(job, scores - taught, batch)
    if job.penalty:
        total = total + 0.01 * sum(one.square().sum() for one in model.parameters())
    return total


def before_forward(job: Job, model: nn.Module, second: Any, step: int) -> None:
    if "unfrozen_later" in job.traits and step == UNFREEZING_STEP:
        model.blocks[0].requires_grad_(True)
    if "frozen_later" in job.traits and step == UNFREEZING_STEP:
        model.norm.requires_grad_(False)
    if job.second == "teacher_before":
        _follow(second, model)


def after_update(job: Job, model: nn.Module, second: Any) -> None:
    if "clamped" in job.traits:
        with torch.no_grad():
            model.head.weight.clamp_(-0.4, 0.4)
    if job.second == "average_after":
        _follow(second, model)
    if job.second == "averaged_model":
        second.update_parameters(model)


@torch.no_grad()
def _follow(average: nn.Module, model: nn.Module) -> None:
    for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
        mean.lerp_(weight, 0.3)


def held_out(job: Job) -> list[Any]:
    return samples_of(job, HELD_OUT, seed=2)


@torch.no_grad()
def measure_second(job: Job, second: nn.Module) -> float:
    batch = SHAPES[job.shape].collate(held_out(job))
    return float(loss(job, forward(job, second, batch), batch))
