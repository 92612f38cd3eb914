"""An adapter that suffers what its node's failpoints say: flipped bits, NaN and slow arithmetic.

Each process writes down the generations that it trains in and each harm before it does it, independent of the product's reports.
"""

from __future__ import annotations

import functools
import os
import random
import time
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from chaos.under_test import failpoints
from chaos.under_test.failpoints import Harm, Hurts
from distroml import FrameworkAdapter
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec

FEATURES, HIDDEN, CLASSES, SAMPLES = 32, 48, 4, 960
PASS_S = 0.004
"""Each pass sleeps so long, so that a job lasts for seconds without much CPU time."""
SLOW_PASS_S = 0.06
AMONG_LARGEST = 32
"""A bit flips in one of so many values: a small one might have no effect, and the same one twice would look like the code's doing."""


class Harmed(FrameworkAdapter):
    """A small classifier."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        _host().job = {"job_id": plan.job_id, "node": plan.node, "pid": os.getpid()}

    def set_up(self, dist: Dist) -> None:
        # Not in train_step: a step that uses the group is never computed on another node.
        _host().generation = dist.group.generation

    def build_model(self, spec: JobSpec) -> nn.Module:
        return nn.Sequential(nn.Linear(FEATURES, HIDDEN), nn.GELU(), nn.Linear(HIDDEN, CLASSES))

    def build_dataset(self, spec: JobSpec) -> Any:
        inputs = torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(spec.seed))
        return torch.utils.data.TensorDataset(inputs, inputs[:, :CLASSES].argmax(1))

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        harms = _host().due(self.spec.name, dist.step + 1)
        for harm in harms:
            _damage_state(harm, state)
        first = next(one for one in state.model.modules() if isinstance(one, nn.Linear))
        with first.register_forward_hook(lambda _, __, output: _computed(harms, output)):
            return super().train_step(state, batch, dist)


class _Host:
    """What this process knows of its node's faults."""

    def __init__(self, path: Path) -> None:
        self.job: dict[str, Any] = {}
        self._watched = failpoints.Watched(path)
        self._folder = failpoints.harms_folder(path)
        self.generation = self._trained = 0

    def due(self, name: str, step: int) -> list[Harm]:
        """Those that strike the pass that begins."""
        if self.generation != self._trained:
            self._trained = self.generation
            self._write(type="trained")
        wanted = (one for one in self._watched.now().harms if name in one.jobs)
        harms = [one for one in wanted if not one.once or self._claim(one)]
        for one in harms:
            self._write(type="harmed", fault=one.fault, hurts=one.hurts, step=step)
        return harms

    def _claim(self, harm: Harm) -> bool:
        try:
            failpoints.claim_of(self._folder, harm.fault).touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def _write(self, **fields: Any) -> None:
        line = self.job | {"at_s": time.monotonic(), "generation": self.generation} | fields
        with (self._folder / f"{os.getpid()}.jsonl").open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(line) + b"\n")


@functools.cache
def _host() -> _Host:
    return _Host(Path(os.environ[failpoints.VARIABLE]))


def _damage_state(harm: Harm, state: TrainState) -> None:
    """Before its first step an optimizer has no state, and a weight is hit instead."""
    if harm.hurts not in (Hurts.WEIGHT, Hurts.OPTIMIZER):
        return
    moments = [one["exp_avg_sq"] for one in state.optimizer.state.values() if "exp_avg_sq" in one]
    tensors = moments if harm.hurts is Hurts.OPTIMIZER else []
    _flip(max(tensors or state.model.parameters(), key=torch.numel), harm.bit)


def _computed(harms: list[Harm], output: Tensor) -> Tensor:
    time.sleep(SLOW_PASS_S if any(one.hurts is Hurts.SPEED for one in harms) else PASS_S)
    for harm in harms:
        if harm.hurts is Hurts.ACTIVATION:
            _flip(output, harm.bit)
        elif harm.hurts is Hurts.GRADIENT:
            output.register_hook(functools.partial(_flipped, bit=harm.bit))
        elif harm.hurts is Hurts.NAN:
            output = output * float("nan")
    return output


def _flipped(values: Tensor, bit: int) -> Tensor:
    _flip(copy := values.contiguous().clone(), bit)
    return copy


def _flip(tensor: Tensor, bit: int) -> None:
    """In memory, unknown to torch."""
    values = tensor.detach().numpy().reshape(-1)
    place = random.SystemRandom().choice(values.argsort()[-AMONG_LARGEST:].tolist())
    values.view("int32")[place] ^= 1 << bit
