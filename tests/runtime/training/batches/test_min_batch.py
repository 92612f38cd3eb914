from __future__ import annotations

import pytest
import torch
from torch import nn

from distroml.runtime.training.adapter.builtin.models import CNN, MLP
from distroml.runtime.training.batches.min_batch import least_samples

ROW, IMAGE = (2,), (3, 4, 4)


def pooled(size: int) -> nn.Module:
    return nn.Sequential(nn.AdaptiveAvgPool2d(size), nn.Conv2d(3, 3, 1), nn.BatchNorm2d(3))


MODELS = {
    "linear": (nn.Linear(2, 2), ROW, 1),
    "layer norm": (nn.LayerNorm(2), ROW, 1),
    "features": (nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)), ROW, 2),
    "frozen": (nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2).eval()), ROW, 1),
    "no statistics": (nn.BatchNorm1d(2, track_running_stats=False).eval(), ROW, 2),
    "image": (nn.Sequential(nn.Conv2d(3, 3, 1), nn.BatchNorm2d(3)), IMAGE, 1),
    "pooled to one place": (nn.Sequential(nn.Conv2d(3, 3, 1), pooled(1)), IMAGE, 2),
    "pooled to four": (pooled(2), IMAGE, 1),
}


@pytest.mark.parametrize(("model", "shape", "least"), MODELS.values(), ids=list(MODELS))
def test_least_samples_predicts_when_torch_refuses_a_single_sample(
    model: nn.Module, shape: tuple[int, ...], least: int
) -> None:
    assert least_samples(model) == least
    model(torch.ones(least, *shape))
    if least > 1:
        with pytest.raises(ValueError, match="more than 1 value per channel"):
            model(torch.ones(1, *shape))


def test_batches_of_built_in_models_are_cut_as_ever() -> None:
    assert least_samples(MLP(4, hidden=8, layers=2, classes=3)) == 1
    assert least_samples(CNN(16, channels=2, dropout=0.0, classes=3)) == 1
