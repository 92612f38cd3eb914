"""Variants of the built-in adapter that time the health checks or simulate a node that flips bits.

They exchange files with the benchmark in ``model_options.directory``.
"""

from __future__ import annotations

import os
import random
import statistics
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from bench.health.costs import TIMES, WARM_STEPS, Times
from bench.health.flips import FAULTY, FIRST_STEP, FLIPS, ONE_IN, STRUCK, Flips
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.health.holders.check import HoldersCompare
from distroml.runtime.training.health.repeats import permission
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec

BIT = 18
"""The float32 bit to flip, which changes a value by up to 3%."""
AMONG_LARGEST = 32
"""The number of largest values among which a flip picks its target. A flip in a small one might have no effect."""

_random = random.SystemRandom()
_node: list[str] = []
"""This worker's node name. It is global because the adapter's attributes are part of the training state."""


class _Clock:
    """Times the steps of this process, and the comparisons in them."""

    def __init__(self) -> None:
        self.passes = 0
        self._comparing_s = self._began_cpu_s = self._ended_s = 0.0
        self._steps: list[tuple[float, int]] = []

    def timing(self, hook: Callable[..., None]) -> Callable[..., None]:
        def timed(*arguments: Any) -> None:
            began_s = time.perf_counter()
            hook(*arguments)
            self._comparing_s += time.perf_counter() - began_s

        return timed

    def after_step(self, done: int) -> None:
        now_s = time.perf_counter()
        if done == WARM_STEPS:
            self._comparing_s, self._began_cpu_s = 0.0, time.process_time()
        elif done > WARM_STEPS:
            self._steps.append((now_s - self._ended_s, self.passes))
        self._ended_s, self.passes = now_s, 0

    def times(self) -> Times:
        usual_s = statistics.median(took_s for took_s, _ in self._steps)
        audits_s = [took_s - usual_s for took_s, passes in self._steps if passes > 1]
        return Times(
            cpu_s=time.process_time() - self._began_cpu_s,
            all_s=sum(took_s for took_s, _ in self._steps),
            comparing_s=self._comparing_s,
            auditing_s=sum(audits_s),
            audits=len(audits_s),
        )


_clock = _Clock()


class Timed(BuiltinAdapter):
    """An adapter that appends its ``Times`` to the file ``TIMES``. A constant LR scheduler is its per-step hook."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        # This adapter represents a built-in model, so its clock must not count as a side effect of user code.
        vars(permission)["users_adapter"] = lambda adapter: None
        for name in ("before_update", "between_steps", "before_handing_on"):
            setattr(HoldersCompare, name, _clock.timing(getattr(HoldersCompare, name)))

    def forward(self, module: nn.Module, batch: Any) -> Any:
        _clock.passes += module.training
        return super().forward(module, batch)

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        def factor(done: int) -> float:
            _clock.after_step(done)
            if done == spec.steps:
                with (_directory(spec) / TIMES).open("ab") as file:
                    file.write(msgspec.json.encode(_clock.times()) + b"\n")
            return 1.0

        return LambdaLR(optimizer, factor)


class Flipping(BuiltinAdapter):
    """An adapter that flips bits on the node where rank 1 starts, as the file ``FLIPS`` specifies."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        _node.append(plan.node)

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        directory, step = _directory(self.spec), dist.step + 1
        if dist.rank == 1 and step == 1:
            with suppress(FileExistsError):
                os.symlink(_node[0], directory / FAULTY)
        if step < FIRST_STEP or os.readlink(directory / FAULTY) != _node[0]:
            return super().train_step(state, batch, dist)
        flips = msgspec.json.decode((directory / FLIPS).read_bytes(), type=Flips)
        if (step if flips.is_periodic else _random.randrange(ONE_IN)) % ONE_IN:
            return super().train_step(state, batch, dist)
        with (directory / STRUCK).open("a") as file:
            file.write(f"{step}\n")
        first = next(module for module in state.model.modules() if isinstance(module, nn.Linear))
        if flips.of == "weights":
            _flip(first.weight)
            return super().train_step(state, batch, dist)
        with first.register_forward_hook(lambda _, __, output: _flip(output)):
            return super().train_step(state, batch, dist)


def _directory(spec: JobSpec) -> Path:
    return Path(str(spec.model_options["directory"]))


def _flip(tensor: Tensor) -> None:
    """Flip a bit in one of the tensor's largest values, directly in memory so that torch does not notice."""
    values = tensor.detach().view(-1)
    index = _random.choice(torch.topk(values, AMONG_LARGEST).indices.tolist())
    values.numpy().view("int32")[index] ^= 1 << BIT
