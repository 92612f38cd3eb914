"""Opens pdb at the layer, loss or gradient where an earlier replay of the same step found a problem."""

from __future__ import annotations

import inspect
import pdb
from collections.abc import Sequence
from typing import Any

import torch as torch  # for what is typed at the prompt
from torch import Tensor, nn

from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.attempt import TrainStep
from distroml.runtime.training.step.dist import Dist


class Debugger:
    """Decides where a replay opens pdb. By default it never does.

    Args:
        event: the number of the event at which to open pdb.
        before_step: whether to open pdb before the step's first ``train_step``.
    """

    def __init__(self, event: int | None = None, *, before_step: bool = False) -> None:
        self._event, self._before_step = event, before_step
        self.has_terminal = False

    def opens_at(self, event: int) -> bool:
        self.has_terminal |= event == self._event
        return event == self._event

    def call(self, train_step: TrainStep, state: TrainState, batch: Any, dist: Dist) -> Any:
        if self._before_step:
            self._before_step, self.has_terminal = False, True
            _open("Before train_step, with state, batch and dist. 'step' goes into it.")
        return train_step(state, batch, dist)


def after_layer(layer: nn.Module, inputs: Any, keywords: Any, output: Any, batch: Any) -> None:
    _open(
        "After the layer, with layer, inputs, keywords, output and batch. 'up' leads to its callers."
    )


def at_loss(loss: Tensor, batch: Any) -> None:
    _open("Before the backward pass, with loss and batch. 'up' leads to train_step.")


def in_backward(
    layer: nn.Module | None,
    grad_outputs: Sequence[Tensor | None],
    grad_inputs: Sequence[Tensor | None],
    batch: Any,
) -> None:
    _open("In the backward pass, which has made grad_inputs of grad_outputs; with layer and batch.")


def after_error(error: BaseException) -> None:
    pdb.post_mortem(error.__traceback__)


def _open(header: str) -> None:
    """Print ``header`` and start pdb in the caller's frame."""
    session, frame = pdb.Pdb(), inspect.currentframe()
    assert frame is not None
    session.message(header)
    session.set_trace(frame.f_back)
