"""An adapter that injects the silent faults in its node's failpoints: bit flips, NaN and slow computation.

Independently of DistroML's reports, each process records the generations that it trains in, and each injection before
performing it.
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
"""The sleep per pass, which makes a job last for seconds without using much CPU."""
SLOW_PASS_S = 0.06
AMONG_LARGEST = 32
"""The number of largest values among which a bit flip picks its target.

A flip in a small value might have no effect, and the same flip twice would look like the behavior of the code.
"""


class Harmed(FrameworkAdapter):
    """An adapter for a small classifier that injects silent faults into its own training steps."""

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
        first = next(module for module in state.model.modules() if isinstance(module, nn.Linear))
        with first.register_forward_hook(lambda _, __, output: _computed(harms, output)):
            return super().train_step(state, batch, dist)


class _Host:
    """This process's view of its node's silent faults."""

    def __init__(self, path: Path) -> None:
        self.job: dict[str, Any] = {}
        self._watched = failpoints.Watched(path)
        self._folder = failpoints.harms_folder(path)
        self.generation = self._trained = 0

    def due(self, name: str, step: int) -> list[Harm]:
        """Record and return the faults to inject into the pass that is starting."""
        if self.generation != self._trained:
            self._trained = self.generation
            self._write(type="trained")
        wanted = (harm for harm in self._watched.now().harms if name in harm.jobs)
        harms = [harm for harm in wanted if not harm.once or self._claim(harm)]
        for harm in harms:
            self._write(type="harmed", fault=harm.fault, hurts=harm.hurts, step=step)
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
    """Flip a bit in a weight or in the optimizer state. If the optimizer has no state yet, use a weight."""
    if harm.hurts not in (Hurts.WEIGHT, Hurts.OPTIMIZER):
        return
    moments = [
        entry["exp_avg_sq"] for entry in state.optimizer.state.values() if "exp_avg_sq" in entry
    ]
    tensors = moments if harm.hurts is Hurts.OPTIMIZER else []
    _flip(max(tensors or state.model.parameters(), key=torch.numel), harm.bit)


def _computed(harms: list[Harm], output: Tensor) -> Tensor:
    time.sleep(SLOW_PASS_S if any(harm.hurts is Hurts.SPEED for harm in harms) else PASS_S)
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
    """Flip a bit in one of the tensor's largest values, directly in memory so that torch does not notice."""
    values = tensor.detach().numpy().reshape(-1)
    index = random.SystemRandom().choice(values.argsort()[-AMONG_LARGEST:].tolist())
    values.view("int32")[index] ^= 1 << bit
