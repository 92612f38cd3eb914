"""Adapters that make an exchange between GPUs go wrong."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Any

import torch

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends import nccl
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist

_seats: list[tuple[int, int]] = []
"""Generation and rank; an attribute of the adapter would be part of the state."""


class Cutting(BuiltinAdapter):
    """With ``CUT`` set, in the first generation a link fails in the first exchange after two steps."""

    def set_up(self, dist: Dist) -> None:
        _seats.append((dist.group.generation, dist.rank))

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        if "CUT" in os.environ and _seats[-1] == (1, 0) and state.step == 2:
            Path(os.environ["STANDIN_HOST"], "fault-link-fails").touch()
        return super().train_step(state, batch, dist)


class Stuck(BuiltinAdapter):
    """Rank 0 blocks in a read from its GPU, behind an exchange to which rank 1 never comes."""

    def set_up(self, dist: Dist) -> None:
        nccl.DRAIN_TIMEOUT_S = 0.5
        if dist.rank == 1:
            threading.Event().wait()
        values = torch.ones(1, device=self.device)
        dist._group.on(self.device).all_reduce(values)
        print("reads", flush=True)
        values.item()
