from __future__ import annotations

import pytest
import torch

from distroml.runtime.training.step.backward.scaled_loss import remember_scaling, unscaled


@pytest.fixture(autouse=True)
def _as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.amp.GradScaler, "scale", torch.amp.GradScaler.scale)


def test_a_scaled_loss_knows_what_it_was() -> None:
    remember_scaling()
    remember_scaling()
    weight = torch.ones(2, requires_grad=True)
    loss = weight.sum() / 3
    for enabled in (True, False):
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, enabled=enabled)
        scaled = scaler.scale(loss)
        assert scaled == loss * (1024 if enabled else 1)
        assert unscaled(scaled) == loss
        assert not unscaled(scaled).requires_grad
        first, _ = scaler.scale([loss, loss])
        assert unscaled(first) == loss
    assert unscaled(loss * 2) == loss * 2


def test_gradients_are_scaled_as_ever() -> None:
    remember_scaling()
    weight = torch.ones(2, requires_grad=True)
    torch.amp.GradScaler("cpu", init_scale=8.0).scale(weight.sum()).backward()
    assert weight.grad is not None
    assert weight.grad.tolist() == [8.0, 8.0]
