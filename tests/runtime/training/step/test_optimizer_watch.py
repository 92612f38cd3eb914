"""What the runtime does to gradients just before an optimizer uses them."""

from __future__ import annotations

from contextlib import closing

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from distroml.runtime.training.step.optimizer_watch import OptimizerWatch


def test_the_gradients_of_each_optimizer_are_clipped_separately() -> None:
    large, small = (torch.nn.Parameter(torch.zeros(2)) for _ in range(2))
    optimizers = [torch.optim.SGD([one], lr=1.0) for one in (large, small)]
    large.grad, small.grad = torch.tensor([30.0, 40.0]), torch.tensor([0.3, 0.4])
    watch = OptimizerWatch(clip_norm=1.0)
    try:
        watch.begin()
        for optimizer in optimizers:
            optimizer.step()
        watch.end()
    finally:
        watch.close()
    assert float(large.detach().norm()) == pytest.approx(1.0)
    assert float(small.detach().norm()) == pytest.approx(0.5), "it is within the norm by itself"


def test_a_watch_may_begin_and_close_while_torch_calls_the_hooks_of_another() -> None:
    """As another thread may do at any time."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(2))], lr=1.0)
    others = []

    def open_another(*_) -> None:
        others.append(OptimizerWatch())

    with register_optimizer_step_pre_hook(open_another), closing(OptimizerWatch()) as watch:
        watch.begin()
        optimizer.step()
        watch.end()
    others.pop().close()
    assert watch.used == [optimizer]
