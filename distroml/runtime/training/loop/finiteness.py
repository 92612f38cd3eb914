"""Whether training is still finite: the losses of a run's steps, and what a checkpoint holds."""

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
"""So many steps in a row whose loss overflows are no accident that a loss scale fixes: it has long fallen to 1."""
RUNNING_STATISTICS = (".running_mean", ".running_var")


class LossRecord(Struct, frozen=True, omit_defaults=True):
    """The steps whose loss was NaN or infinite."""

    first_step: int | None = None
    """The first one that counts as a fault."""
    since_step: int | None = None
    """Where the row of them begins that the newest step belongs to; None: its loss was finite."""

    def after(self, step: int, loss: float, *, is_scaled: bool) -> LossRecord:
        """With the loss of the newest step.

        Args:
            is_scaled: whether a loss scale skips steps that overflow. Those are no fault if finite ones follow.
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
        """Whether the state after ``step``, the newest one, is not to be trusted. One skipped step leaves it as it was."""
        return self.since_step is not None and (
            self.since_step < step or self.first_step is not None
        )


def scales_loss(adapter: object, state: TrainState) -> bool:
    """Whether the job has a loss scale: the runtime's, or a ``GradScaler`` of its own."""
    return state.loss_scale is not None or any(
        isinstance(one, torch.amp.GradScaler) and one.is_enabled() for one in vars(adapter).values()
    )


def trained_names(state: TrainState, *, frozen_too: bool = False) -> set[str]:
    """The parameters that have gradients, by their names in a checkpoint."""
    plain = plain_names(state.model)
    named = state.model.named_parameters(remove_duplicate=False)
    return {MODEL_PREFIX + plain(name) for name, one in named if one.requires_grad or frozen_too}


def finite_check(state: TrainState, losses: LossRecord) -> Callable[[TensorBytes], bool]:
    """What each tensor must pass for a checkpoint of ``state`` to count as finite. Another thread may call it later.

    Other buffers, frozen parameters and the user's values are not looked at: masks and bounds are infinite on purpose.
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
