"""Gradients that outlive a step, as when the optimizers of a GAN take turns."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn


class LeftGradients:
    """The gradients that are still set at a step boundary, as a stateful object.

    They have been all-reduced, so every survivor has the same values.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._parameters = [parameter for model in models for parameter in model.parameters()]

    def state_dict(self) -> dict[int, Tensor]:
        return {
            index: parameter.grad.clone()
            for index, parameter in enumerate(self._parameters)
            if parameter.grad is not None
        }

    def load_state_dict(self, state: dict[int, Tensor]) -> None:
        for index, parameter in enumerate(self._parameters):
            parameter.grad = (
                state[index].to(parameter.device, copy=True) if index in state else None
            )
