"""What each logical shard gave in one pass over a step, before its gradients were added to the others'."""

from __future__ import annotations

import math
import time
import zlib
from collections import defaultdict
from contextlib import ExitStack
from functools import partial

import torch
from msgspec import Struct
from torch import Tensor

from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.fingerprint import fingerprint
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.step.notes import StepTotals


class ShardResult(Struct, frozen=True, array_like=True):
    """One logical shard, as one rank computed it."""

    shard: int
    rank: int
    loss: float
    """Summed over what it counted."""
    gradients: int
    """Their fingerprint."""
    norm: float
    """Of its gradients; not finite if one of them is not."""
    seconds: float
    """From its first forward pass to its last gradient."""


class Recorder:
    """Watches one pass over a step, from before it until ``results`` or ``close``."""

    def __init__(self, context: CheckContext) -> None:
        self._dist = dist = context.dist
        self._group = context.group
        self._seen: dict[int, list[tuple[int, Tensor, Tensor]]] = defaultdict(list)
        self._began_s: dict[int, float] = {}
        self._ended_s: dict[int, float] = {}
        self._hooks = ExitStack()
        for number, parameter in enumerate(dist.trained):
            self._hooks.enter_context(parameter.register_hook(partial(self._on_gradient, number)))
        self._hooks.callback(setattr, dist, "on_shard", dist.on_shard)
        dist.on_shard = self._on_shard

    def results(self, totals: StepTotals) -> list[ShardResult]:
        """Those of all shards, in their order. All ranks call it, once the gradients are summed."""
        self.close()
        places = zip(self._began_s, self._dist.shards.mine, strict=True)
        mine = [self._result(shard, totals.losses[place]) for shard, place in places]
        of_ranks = gather_values(self._group, mine, list[ShardResult])
        return sorted((one for some in of_ranks for one in some), key=lambda one: one.shard)

    def close(self) -> None:
        self._hooks.close()

    def _on_shard(self) -> None:
        self._began_s[self._dist.shard] = time.perf_counter()

    def _on_gradient(self, number: int, gradient: Tensor) -> None:
        shard, values = self._dist.shard, gradient.detach()
        values = values.coalesce().values() if values.is_sparse else values
        norm = torch.linalg.vector_norm(values if values.is_complex() else values.float())
        self._seen[shard].append((number, fingerprint(values), norm))
        self._ended_s[shard] = time.perf_counter()

    def _result(self, shard: int, loss: float) -> ShardResult:
        seen = sorted(self._seen[shard], key=lambda one: one[0])
        gradients, norm = 0, 0.0
        if seen:
            _, fingerprints, norms = zip(*seen, strict=True)
            gradients = zlib.crc32(torch.stack(fingerprints).cpu().numpy().tobytes())
            norm = math.hypot(*torch.stack([one.float() for one in norms]).tolist())
        began_s = self._began_s[shard]
        seconds = self._ended_s.get(shard, began_s) - began_s
        return ShardResult(shard, self._dist.rank, loss, gradients, norm, seconds)
