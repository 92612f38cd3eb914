"""What jobs keep beside their model: frozen references, and moving averages in several forms."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

SHARE = 0.3


class Average:
    """As the helpers of libraries, which are no modules."""

    def __init__(self, model: nn.Module) -> None:
        self.updates, self.shadows = 0, [one.detach().clone() for one in model.parameters()]

    @torch.no_grad()
    def update(self, model: nn.Module) -> None:
        self.updates += 1
        for shadow, weight in zip(self.shadows, model.parameters(), strict=True):
            shadow.sub_((shadow - weight) / (1 + self.updates))

    def state_dict(self) -> dict[str, Any]:
        return {"updates": self.updates, "shadows": self.shadows}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.updates, self.shadows = state["updates"], [one.clone() for one in state["shadows"]]


def _copy(model: nn.Module) -> nn.Module:
    return copy.deepcopy(model).requires_grad_(False).eval()


def _averaged(model: nn.Module) -> nn.Module:
    return AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(1 - SHARE)).eval()


def _shadows(model: nn.Module) -> dict[str, Tensor]:
    return {str(at): one.detach().clone() for at, one in enumerate(model.parameters())}


@torch.no_grad()
def _follow(average: nn.Module, model: nn.Module) -> None:
    for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
        mean.lerp_(weight, SHARE)


def _follow_by_data(average: nn.Module, model: nn.Module) -> None:
    for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
        mean.data = mean.data * (1 - SHARE) + weight.data * SHARE


@torch.no_grad()
def _follow_by_name(average: nn.Module, model: nn.Module) -> None:
    means, weights = average.state_dict(), model.state_dict()
    for name in ("norm.weight", "head.bias", "blocks.0.up.weight"):
        means[name].mul_(1 - SHARE).add_(weights[name], alpha=SHARE)


def _follow_shadows(shadows: dict[str, Tensor], model: nn.Module) -> None:
    for at, weight in enumerate(model.parameters()):
        shadows[str(at)] = (1 - SHARE) * shadows[str(at)] + SHARE * weight.detach()


class Second(NamedTuple):
    build: Callable[[nn.Module], Any]
    before: Callable[[Any, nn.Module], None] | None = None
    """Called before the forward pass."""
    after: Callable[[Any, nn.Module], None] | None = None
    """Called after the update."""
    teaches: bool = False
    is_late: bool = False
    """Whether it is made with the optimizer, not with the model."""


SECONDS = {
    "reference": Second(_copy, teaches=True),
    "late_reference": Second(_copy, teaches=True, is_late=True),
    "teacher_before": Second(_copy, before=_follow, teaches=True),
    "teacher_after": Second(_copy, after=_follow, teaches=True),
    "teacher_by_data": Second(_copy, before=_follow_by_data, teaches=True),
    "average_after": Second(_copy, after=_follow),
    "average_by_name": Second(_copy, after=_follow_by_name),
    "averaged_model": Second(_averaged, after=AveragedModel.update_parameters),
    "averaged_before": Second(_averaged, before=AveragedModel.update_parameters),
    "shadows_before": Second(_shadows, before=_follow_shadows),
    "shadows_after": Second(_shadows, after=_follow_shadows, is_late=True),
    "helper_before": Second(Average, before=Average.update, is_late=True),
    "helper_after": Second(Average, after=Average.update),
}
NONE = Second(lambda model: None)


def second_of(name: str) -> Second:
    return SECONDS[name] if name else NONE


def tensors_of(kept: Any) -> Iterable[Tensor]:
    if isinstance(kept, nn.Module):
        return (*kept.parameters(), *kept.buffers())
    return kept.shadows if isinstance(kept, Average) else (kept or {}).values()
