"""The metric ``lr`` of optimizers that have none, or not in each group."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from distroml.runtime.training.loop.learning_rate import lr_metric
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.undo.step_start import numbers_of


@pytest.mark.parametrize("options", [{}, {"lr": None}, {"lr": torch.ones(2)}, {"lr": max}])
def test_the_first_rate_that_is_a_number_is_shown(options: dict[str, Any]) -> None:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Optimizer([model.weight], options)
    state = TrainState(model, optimizer, model)
    assert lr_metric(state) == numbers_of(options) == {}
    optimizer.add_param_group({"params": [model.bias], "lr": torch.tensor(0.5)})
    assert lr_metric(state) == {"lr": 0.5}
