"""The built-in adapter, for ranks that measure their CPU time or sit on a node that flips bits.

``model_options.directory`` has their files.
"""

from __future__ import annotations

import os
import random
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from bench.health.flips import FAULTY, FIRST_STEP, FLIPS, ONE_IN, STRUCK, Flips
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec

BIT = 18
"""Of a float32: it changes the value by up to 3 %."""
AMONG_LARGEST = 32
"""A small value might have no effect."""

_random = random.SystemRandom()
_node: list[str] = []
"""Not in the adapter, whose attributes are part of the training state."""


class Timed(BuiltinAdapter):
    """Appends the CPU time of its process from step ``model_options.from_step`` to the last one to the file ``cpu``."""

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        began_s: list[float] = []

        def factor(done: int) -> float:
            if done == spec.model_options["from_step"]:
                began_s.append(time.process_time())
            elif done == spec.steps:
                with (_directory(spec) / "cpu").open("a") as file:
                    file.write(f"{time.process_time() - began_s[0]}\n")
            return 1.0

        return LambdaLR(optimizer, factor)


class Flipping(BuiltinAdapter):
    """The node that rank 1 starts on is faulty, in the way that the file ``FLIPS`` says."""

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
        first = next(one for one in state.model.modules() if isinstance(one, nn.Linear))
        if flips.of == "weights":
            _flip(first.weight)
            return super().train_step(state, batch, dist)
        with first.register_forward_hook(lambda _, __, output: _flip(output)):
            return super().train_step(state, batch, dist)


def _directory(spec: JobSpec) -> Path:
    return Path(str(spec.model_options["directory"]))


def _flip(tensor: Tensor) -> None:
    """In memory, unknown to torch."""
    values = tensor.detach().view(-1)
    place = _random.choice(torch.topk(values, AMONG_LARGEST).indices.tolist())
    values.numpy().view("int32")[place] ^= 1 << BIT
