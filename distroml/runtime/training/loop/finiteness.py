"""Detects NaN and infinity in a run's losses and in its checkpoints."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from msgspec import Struct

from distroml.runtime.checkpoint.finite import is_finite
from distroml.runtime.checkpoint.format.manifest import (
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
)
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.train_state import TrainState

MAX_SKIPPED_STEPS = 20
"""The number of consecutive overflows that counts as a fault. By then a loss scale has fallen to 1."""
RUNNING_STATISTICS = (".running_mean", ".running_var")


class LossRecord(Struct, frozen=True, omit_defaults=True):
    """The steps whose loss was NaN or infinite."""

    first_step: int | None = None
    """The first non-finite step that counts as a fault."""
    since_step: int | None = None
    """The first step of the current streak of non-finite losses, or None if the latest loss was finite."""

    def after(self, step: int, loss: float, *, is_scaled: bool) -> LossRecord:
        """Return this record updated with the loss of ``step``.

        Args:
            is_scaled: whether a loss scale skips steps that overflow. These are not a fault if finite steps follow.
        """
        if math.isfinite(loss):
            return LossRecord(self.first_step)
        since_step = self.since_step or step
        is_fault = not is_scaled or step - since_step + 1 >= MAX_SKIPPED_STEPS
        return LossRecord(self.first_step or (since_step if is_fault else None), since_step)

    @property
    def at_the_end(self) -> int | None:
        """The first step that counts as a fault if no step follows."""
        return self.first_step or self.since_step

    def spoils(self, step: int) -> bool:
        """Return whether non-finite losses make the state after the latest ``step`` untrustworthy.

        A single skipped step leaves the state unchanged.
        """
        return self.since_step is not None and (
            self.since_step < step or self.first_step is not None
        )


def scales_loss(adapter: object, state: TrainState) -> bool:
    """Return whether the job uses the runtime's loss scale or its own ``GradScaler``."""
    return state.loss_scale is not None or any(
        isinstance(attribute, torch.amp.GradScaler) and attribute.is_enabled()
        for attribute in vars(adapter).values()
    )


def trained_names(state: TrainState, *, frozen_too: bool = False) -> set[str]:
    """Return the checkpoint names of the trainable parameters, or of all with ``frozen_too``."""
    plain = plain_names(state.model)
    named = state.model.named_parameters(remove_duplicate=False)
    return {
        MODEL_PREFIX + plain(name)
        for name, parameter in named
        if parameter.requires_grad or frozen_too
    }


def finite_check(state: TrainState, losses: LossRecord) -> Callable[[TensorBytes], bool]:
    """Return the test that each tensor must pass for a checkpoint of ``state`` to count as finite.

    The test covers trained parameters, optimizer and strategy state, and running statistics. Other tensors, such as
    masks and bounds, may be infinite on purpose. Another thread may run the test later.
    """
    if losses.spoils(state.step):
        return lambda tensor: False
    trained = trained_names(state)

    def passes(tensor: TensorBytes) -> bool:
        whole = tensor.name.partition("[")[0]  # without its region
        counts = (
            whole in trained
            or whole.startswith((OPTIMIZER_PREFIX, STRATEGY_PREFIX))
            or whole.endswith(RUNNING_STATISTICS)
        )
        return not counts or is_finite(tensor)

    return passes
