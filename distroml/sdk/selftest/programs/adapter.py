"""The self-test's adapters. Their options are ``width`` and ``context``; ``Training`` also has ``kills`` and
``kill_every``.
"""

from __future__ import annotations

import os
import sys
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

import distroml

from . import model, process

BATCHES = 16
KILL_CYCLE = 4
"""The period of the kill schedule, in generations.

In each cycle, one kill precedes the rendezvous, one occurs while the GPUs connect, and the others during training.
"""
NCCL_MODULE = "distroml.runtime.training.communication.backends.nccl"

_now = SimpleNamespace(generation=0, moment=None)
"""This process's generation and planned kill. As an attribute of the adapter, it would become training state."""


class _Base(distroml.FrameworkAdapter):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return model.transformer(int(spec.model_options["width"]))

    def build_dataset(self, spec: distroml.JobSpec) -> TensorDataset:
        count = BATCHES * spec.hyperparameters.batch_size
        return TensorDataset(*model.samples(count, int(spec.model_options["context"])))

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"*.qkv": "colwise", "*.project": "rowwise", "*.up": "colwise", "*.down": "rowwise"}


class Training(_Base):
    """An adapter whose last rank kills itself in each of the first ``kills`` generations.

    The self-test therefore needs no access to the hosts.
    """

    def init_distributed(self, plan: Any) -> None:
        join = plan.join
        if join and self._moment(join.generation, join.rank, join.world_size) == "meeting":
            _die("meeting")
        # No adapter hook runs while NCCL connects, so wrap ``nccl.connect``. Without GPUs or that function, the kill
        # happens in ``set_up`` instead.
        nccl: Any = sys.modules.get(NCCL_MODULE)
        if hasattr(nccl, "connect"):
            nccl.connect = partial(self._connect, nccl.connect)

    def _connect(self, connect: Any, group: Any, *arguments: Any) -> Any:
        handle = connect(group, *arguments)  # NCCL goes on connecting in the background
        if self._moment(group.generation, group.rank, group.world_size) == "connecting":
            _die("nccl")
        return handle

    def set_up(self, dist: Any) -> None:
        _now.generation = dist.group.generation
        _now.moment = self._moment(_now.generation, dist.rank, dist.world_size)
        if _now.moment == "connecting":
            _die("connecting")
        if dist.rank == 0:
            process.record("generation", ranks=dist.world_size)

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        kill_step = _now.generation * int(self.spec.model_options.get("kill_every", 0))
        if dist.step == kill_step - 1:
            held = process.holdings(self.device)
            process.record("holdings", process=_identity(), generation=_now.generation, held=held)
        if _now.moment and dist.step >= kill_step:
            _die("training")
        return super().train_step(state, batch, dist)

    def _moment(self, generation: int, rank: int, ranks: int) -> str | None:
        """Return the phase in which this rank kills itself, or None. "meeting" is the rendezvous."""
        if rank != ranks - 1 or generation > int(self.spec.model_options.get("kills", 0)):
            return None
        return {2: "meeting", 0: "connecting"}.get(generation % KILL_CYCLE, "training")


class Timed(_Base):
    """An adapter that measures the time from the start of one step to the start of the next, as ``scripts.ddp`` does."""

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.AdamW(model.parameters(), fused=True)

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        if dist.rank == 0:
            _lap(dist.step + 1 == self.spec.steps, self.device)
        return super().train_step(state, batch, dist)


_lap = process.stopwatch()


def _identity() -> str:
    return f"{os.uname().nodename}/{os.getpid()}"


def _die(moment: str) -> None:
    process.record("kill", moment=moment)
    process.die()
