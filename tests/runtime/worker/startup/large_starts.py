"""Adapters with small models that start and recover as large ones do."""

from __future__ import annotations

import time
from itertools import pairwise
from typing import Any

import torch
from torch import nn

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends import gloo
from distroml.runtime.training.recovery import state_transfer
from distroml.runtime.worker import recovery
from distroml.runtime.worker.startup import initial_pieces, landing_memory
from distroml.spec import JobSpec

TIMEOUT_S = 4.0


class LoggedLinear(nn.Linear):
    def reset_parameters(self) -> None:
        super().reset_parameters()
        if not self.weight.is_meta:
            print("a layer is drawn", flush=True)


def layers() -> nn.Module:
    """The inner ones are large enough to be cut into rows, and two of those are tied."""
    model = nn.Sequential(
        *(LoggedLinear(*widths) for widths in pairwise((8, 256, 256, 256, 200, 4)))
    )
    model[2].weight = model[1].weight
    return model


class Small(BuiltinAdapter):
    def build_model(self, spec: JobSpec) -> nn.Module:
        with torch.device("meta"):
            return layers()


class Large(Small):
    def init_distributed(self, plan: Any) -> None:
        initial_pieces.SHARED_FROM_BYTES = state_transfer.STRIPED_STATE_BYTES = 1
        state_transfer.STRIPED_TENSOR_BYTES = landing_memory.STRIPED_TENSOR_BYTES = 64
        allocate = state_transfer._allocate_with_fallback

        def logged(forms: Any, device: torch.device) -> Any:
            print(
                f"new memory for {sorted({name.partition('.')[0] for name in forms})}", flush=True
            )
            return allocate(forms, device)

        state_transfer._allocate_with_fallback = logged


class Late(Small):
    """Rank 1 takes longer than a collective may wait: to build its model, and again to draw or read its pieces."""

    def init_distributed(self, plan: Any) -> None:
        gloo.COLLECTIVE_TIMEOUT_S = TIMEOUT_S
        if plan.join.rank == 1:
            time.sleep(1.5 * TIMEOUT_S)
            _delay(initial_pieces.ShardedStrategy, "initial")
            _delay(recovery, "supplied")


def _delay(owner: Any, name: str) -> None:
    function = getattr(owner, name)

    def delayed(*args: Any) -> Any:
        time.sleep(1.5 * TIMEOUT_S)
        return function(*args)

    setattr(owner, name, delayed)
