"""Where optimizers take turns, as in a GAN, one's gradients are still there during the other's exchange."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn


class LeftGradients:
    """Those that the script has not cleared at the top of a step. They were exchanged, so a survivor has the same."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._parameters = [one for model in models for one in model.parameters()]

    def state_dict(self) -> dict[int, Tensor]:
        return {
            at: one.grad.clone() for at, one in enumerate(self._parameters) if one.grad is not None
        }

    def load_state_dict(self, state: dict[int, Tensor]) -> None:
        for at, one in enumerate(self._parameters):
            one.grad = state[at].to(one.device, copy=True) if at in state else None
