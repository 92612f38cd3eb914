"""The built-in adapter, for ranks that measure or kill themselves.

A scheduler is stepped after each step under any strategy; so one that keeps the learning rate serves as the hook.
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
"""Not in the adapter, whose attributes are part of the training state."""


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
    """Has a ``Probe``, and shares no memory with other ranks, as if each had a host of its own."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        mock.patch.object(shared_memory, "_make", return_value=None).start()
        _after_step.append(Probe(self.directory, self.spec.steps or 0).after_step)


class Mortal(_Hooked):
    """For each file ``STEP.kill``, the first rank to finish that step gets SIGKILL."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        _after_step.append(self._die_if_due)


class Gauged(_Hooked):
    """Has a ``Gauge``. For each file ``STEP.kill`` the last rank gets SIGKILL after that step, between forward and backward pass."""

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
