"""Variants of the built-in adapter whose ranks measure or kill themselves.

Every strategy steps the LR scheduler after each step, so a constant scheduler serves as the per-step hook.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR

from bench.memory.gauge import Gauge
from bench.strategies.probe import Probe
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec

_after_step: list[Callable[[int], None]] = []
"""The per-step hooks. They are global because the adapter's attributes are part of the training state."""


class _Hooked(BuiltinAdapter):
    @property
    def directory(self) -> Path:
        return Path(str(self.spec.model_options["directory"]))

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        def factor(done: int) -> float:
            for hook in _after_step:
                hook(done)
            return 1.0

        return LambdaLR(optimizer, factor)

    def _die_if_due(self, done: int) -> None:
        with suppress(FileNotFoundError):
            (self.directory / f"{done}.kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)


class Measured(_Hooked):
    """An adapter that records step costs with a ``Probe``. Shared memory is disabled, as between separate hosts."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        mock.patch.object(shared_memory, "_make", return_value=None).start()
        _after_step.append(Probe(self.directory, self.spec.steps or 0).after_step)


class Mortal(_Hooked):
    """An adapter that kills the first rank to finish a step for which a file ``STEP.kill`` exists."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        _after_step.append(self._die_if_due)


class Gauged(_Hooked):
    """An adapter that records memory use with a ``Gauge``.

    For each file ``STEP.kill``, the last rank is killed between the forward and backward pass that follow that step.
    """

    _is_victim = False

    def init_distributed(self, plan: WorkerPlan) -> None:
        _after_step.append(Gauge(self.directory).after_step)

    def set_up(self, dist: Dist) -> None:
        self._is_victim = dist.rank == dist.world_size - 1
        self._done: Callable[[], int] = lambda: dist.step

    def loss(self, outputs: Any, batch: Any) -> Tensor:
        if self._is_victim:
            self._die_if_due(self._done())
        return super().loss(outputs, batch)
