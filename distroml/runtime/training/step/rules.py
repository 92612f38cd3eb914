"""The strategy hooks that ``StepAttempt`` calls within a step. The defaults suit fully replicated state."""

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
    """Sums, normalizes, unscales and clips gradients between the backward pass and the optimizer."""

    def __init__(self, spec: JobSpec) -> None:
        self.spec = spec
        self._magnitude = Magnitude()
        self.probe = GradientProbe()

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> GradientExchange | None:
        """Create the gradient exchange for this generation, or return None if there is nothing to sum."""
        if shards.count == 1 and self.spec.hyperparameters.accumulate == 1:
            return None
        magnitude = self._magnitude if self.spec.precision == "fp16" else None
        reduction = self.spec.distributed.reduction
        return GradientSync(
            trained, group, shards, reduction, line, magnitude=magnitude, probe=self.probe
        )

    def begin_step(self) -> None:
        """Called before ``train_step`` runs for the rank's first part of a batch."""

    def before_backward(self, state: TrainState, loss: Tensor) -> None:
        """Called with the loss of each ``dist.backward``, before its backward pass."""

    def measure(self, parameters: Iterable[nn.Parameter], readback: Readback) -> None:
        """Queue a bound on the gradient norm, so that ``scale_down`` needs no device wait of its own.

        This is for steps without a gradient exchange, which would otherwise provide the bound.
        """
        gradients = [
            parameter.grad
            for parameter in parameters
            if parameter.grad is not None and parameter.numel()
        ]
        if not gradients or any(gradient.is_sparse for gradient in gradients):
            return
        (largest,) = readback.request([nn.utils.get_total_norm(gradients, math.inf)])
        elements = sum(gradient.numel() for gradient in gradients)

        def note() -> None:
            self._magnitude.bound = float(largest) * math.sqrt(elements)

        readback.then(note)

    def normalize(self, parameters: Iterable[nn.Parameter], excess: float) -> None:
        """Divide the summed gradients by ``excess``, the ratio of the batch's actual loss count to the assumed one.

        See ``weighting.units``. An override may wait for other ranks.
        """
        for parameter in parameters if excess != 1 else ():
            if parameter.grad is not None:
                parameter.grad.div_(excess)
        if self._magnitude.bound is not None:
            self._magnitude.bound /= excess

    def scale_down(self, parameters: Iterable[nn.Parameter], scale: LossScale) -> None:
        """Undo the scale of the loss; gradients that overflowed are dropped, so that no optimizer uses them."""
        with_gradient = [parameter for parameter in parameters if parameter.grad is not None]
        gradients = [parameter.grad for parameter in with_gradient if parameter.grad is not None]
        for gradient in gradients:
            gradient.div_(scale.scale)
        finite = self._have_finite_norm(gradients, scale.scale)
        if not finite:
            for parameter in with_gradient:
                parameter.grad = None
        scale.note(finite=finite)

    def _have_finite_norm(self, gradients: list[Tensor], scale: float) -> bool:
        """Return whether ``gradients``, already divided by ``scale``, have a finite norm.

        This waits for the device only if the bound from the exchange is inconclusive.
        """
        bound, self._magnitude.bound = self._magnitude.bound, None
        if bound is not None and gradients:
            if not math.isfinite(bound):
                return False
            limit = min(
                torch.finfo(dtype).max for dtype in {gradient.dtype for gradient in gradients}
            )
            if max(bound, (bound / scale) * (bound / scale)) < limit / 2:
                return True
        return bool(norm_of(gradients).isfinite())

    def clip(self, parameters: Iterable[nn.Parameter], norm: float) -> Tensor:
        """Clip the gradients of ``parameters`` without a collective, and return the norm before clipping."""
        return clip(parameters, norm)

    def settle(self) -> None:
        """Finalize the gradient sums and the result of ``probe`` before they are used. May wait for other ranks."""

    def commit(self, state: TrainState) -> None:
        """Called at the end of ``dist.backward``, when this rank has everything that its update needs."""

    def end_step(self) -> None:
        """Called after ``train_step`` has returned for the rank's last part."""
