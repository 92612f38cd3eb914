"""The part of a strategy that ``StepAttempt`` calls within a step. The defaults are those of ranks that each hold everything."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Protocol

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.sync import GradientSync, Magnitude
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state.modules.precision import LossScale
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.optimizer_watch import clip, norm_of
from distroml.spec import JobSpec


class GradientExchange(Protocol):
    """Runs backward passes and adds up their gradients, for one generation. ``GradientSync`` describes the members."""

    waited_s: float
    in_step: bool

    @property
    def carries_notes(self) -> bool: ...

    def follow_the_model(self) -> None: ...

    def backward(
        self,
        loss: Tensor | None,
        place: int,
        *,
        silent: bool,
        adding: bool,
        last: bool,
        notes: Tensor | None = None,
    ) -> Tensor | None: ...

    def close(self) -> None: ...


class StepRules:
    """What becomes of gradients between the backward pass and the optimizer."""

    def __init__(self, spec: JobSpec) -> None:
        self.spec = spec
        self._magnitude = Magnitude()
        self.probe = GradientProbe()

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> GradientExchange | None:
        """What adds up gradients in this generation; None: there is nothing to add."""
        if shards.count == 1 and self.spec.hyperparameters.accumulate == 1:
            return None
        magnitude = self._magnitude if self.spec.precision == "fp16" else None
        reduction = self.spec.distributed.reduction
        return GradientSync(
            trained, group, shards, reduction, line, magnitude=magnitude, probe=self.probe
        )

    def begin_step(self) -> None:
        """``train_step`` is about to run for the rank's first part of a batch."""

    def before_backward(self, state: TrainState, loss: Tensor) -> None:
        """``dist.backward`` was given this loss."""

    def measure(self, parameters: Iterable[nn.Parameter], readback: Readback) -> None:
        """Let the step's wait for the device serve ``scale_down`` too, where there is no exchange that does."""
        gradients = [one.grad for one in parameters if one.grad is not None and one.numel()]
        if not gradients or any(one.is_sparse for one in gradients):
            return
        (largest,) = readback.request([nn.utils.get_total_norm(gradients, math.inf)])
        elements = sum(one.numel() for one in gradients)

        def note() -> None:
            self._magnitude.bound = float(largest) * math.sqrt(elements)

        readback.then(note)

    def normalize(self, parameters: Iterable[nn.Parameter], excess: float) -> None:
        """Divide the summed gradients by ``excess`` (``weighting.units``). May wait for other ranks."""
        for parameter in parameters if excess != 1 else ():
            if parameter.grad is not None:
                parameter.grad.div_(excess)
        if self._magnitude.bound is not None:
            self._magnitude.bound /= excess

    def scale_down(self, parameters: Iterable[nn.Parameter], scale: LossScale) -> None:
        """Undo the scale of the loss; gradients that overflowed are dropped, so that no optimizer uses them."""
        with_gradient = [one for one in parameters if one.grad is not None]
        gradients = [one.grad for one in with_gradient if one.grad is not None]
        for gradient in gradients:
            gradient.div_(scale.scale)
        finite = self._have_finite_norm(gradients, scale.scale)
        if not finite:
            for parameter in with_gradient:
                parameter.grad = None
        scale.note(finite=finite)

    def _have_finite_norm(self, gradients: list[Tensor], scale: float) -> bool:
        """Ask the device only if the exchange has left a doubt. They have been divided by ``scale``."""
        bound, self._magnitude.bound = self._magnitude.bound, None
        if bound is not None and gradients:
            if not math.isfinite(bound):
                return False
            limit = min(torch.finfo(dtype).max for dtype in {one.dtype for one in gradients})
            if max(bound, (bound / scale) * (bound / scale)) < limit / 2:
                return True
        return bool(norm_of(gradients).isfinite())

    def clip(self, parameters: Iterable[nn.Parameter], norm: float) -> Tensor:
        """Clip the gradients of the model or of one optimizer, without other ranks. Returns their norm before."""
        return clip(parameters, norm)

    def settle(self) -> None:
        """Make sure of the sums, and of what ``probe`` says, before anything is decided by them. May wait for other ranks."""

    def commit(self, state: TrainState) -> None:
        """The last act of ``dist.backward``: this rank has all that its update needs."""

    def end_step(self) -> None:
        """``train_step`` has returned for the rank's last part."""
