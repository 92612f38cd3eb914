"""Adapters that make an exchange between GPUs go wrong."""

from __future__ import annotations

import itertools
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


class CuttingOwnCall(BuiltinAdapter):
    """As ``Cutting``, in a collective of the adapter's own."""

    def set_up(self, dist: Dist) -> None:
        if "CUT" in os.environ and (dist.group.generation, dist.rank) == (1, 0):
            Path(os.environ["STANDIN_HOST"], "fault-link-fails").touch()
        assert dist.all_reduce(torch.ones(1, device=self.device)).item() == dist.world_size


class Hasty(BuiltinAdapter):
    """Rank 0 launches exchanges without end, to which rank 1 never comes."""

    def set_up(self, dist: Dist) -> None:
        if dist.rank == 1:
            threading.Event().wait()
        for count in itertools.count(1):
            dist._group.on(self.device).all_reduce(torch.empty(1, device=self.device))
            assert count <= nccl.MAX_UNDER_WAY
            if count == nccl.MAX_UNDER_WAY:
                print("is far ahead", flush=True)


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
