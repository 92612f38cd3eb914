"""An adapter whose rank 0 blocks in a read from its GPU, behind an exchange to which rank 1 never comes."""

from __future__ import annotations

import threading

import torch

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends import nccl
from distroml.runtime.training.step.dist import Dist


class Adapter(BuiltinAdapter):
    def set_up(self, dist: Dist) -> None:
        nccl.DRAIN_TIMEOUT_S = 0.5
        if dist.rank == 1:
            threading.Event().wait()
        values = torch.ones(1, device=self.device)
        dist._group.on(self.device).all_reduce(values)
        print("reads", flush=True)
        values.item()
