"""What each logical shard gave in one pass over a step, before its gradients were added to the others'."""

from __future__ import annotations

import math
import zlib
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import partial

import torch
from msgspec import Struct
from torch import Tensor

from distroml.runtime.training.communication.stopwatch import Mark, Stopwatch
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.fingerprint import fingerprint
from distroml.runtime.training.health.stage_results import (
    Staged,
    StageRecorder,
    StageResult,
    first_to_differ,
    norm_of,
)
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.step.notes import StepTotals


class ShardResult(Struct, frozen=True, array_like=True):
    """One logical shard, as one rank computed it."""

    shard: int
    rank: int
    """With ``stages`` it has only read the shard; see ``culprit`` and ``work``."""
    loss: float
    """Summed over what it counted."""
    gradients: int
    """Their fingerprint."""
    norm: float
    """Of its gradients; not finite if one of them is not."""
    seconds: float
    """From its first forward pass to its last gradient, without waits for other ranks."""
    stages: tuple[StageResult, ...] = ()
    """If a team of ranks has computed it."""

    @property
    def work(self) -> list[tuple[int, float]]:
        """Each rank that computed it, with its seconds. The same index is the same work in every pass."""
        return [(one.rank, one.seconds) for one in self.stages] or [(self.rank, self.seconds)]

    def culprit(self, sound: ShardResult) -> int:
        """The rank that erred in this pass, given one that gave other bits and is right."""
        at = first_to_differ(self.stages, sound.stages)
        return self.rank if at is None else self.stages[at].rank


class Recorder:
    """Watches one pass over a step, from before it until ``results`` or ``close``."""

    def __init__(self, context: CheckContext) -> None:
        self._dist = dist = context.dist
        self._group = context.group
        self._seen: dict[int, list[tuple[int, Tensor, Tensor]]] = defaultdict(list)
        self._began: dict[int, Mark] = {}
        self._ended: dict[int, Mark] = {}
        self._hooks = ExitStack()
        self._stopwatch = self._hooks.enter_context(closing(Stopwatch(dist.device)))
        self._stages = StageRecorder(self._stopwatch) if context.strategy.teams else None
        if self._stages is not None:
            strategy = context.strategy
            self._hooks.callback(setattr, strategy, "stage_recorder", strategy.stage_recorder)
            strategy.stage_recorder = self._stages
            return
        for number, parameter in enumerate(dist.trained):
            self._hooks.enter_context(parameter.register_hook(partial(self._on_gradient, number)))
        self._hooks.callback(setattr, dist, "on_shard", dist.on_shard)
        dist.on_shard = self._on_shard

    def results(self, totals: StepTotals) -> list[ShardResult]:
        """Those of all shards, in their order. All ranks call it, once the gradients are summed."""
        self.close()
        self._stopwatch.wait(self._group.wait_for)
        if self._stages is not None:
            return self._of_teams(self._stages.gather(self._group), totals)
        places = zip(self._began, self._dist.shards.mine, strict=True)
        mine = [self._result(shard, totals.losses[place]) for shard, place in places]
        of_ranks = gather_values(self._group, mine, list[ShardResult])
        return sorted((one for some in of_ranks for one in some), key=lambda one: one.shard)

    def close(self) -> None:
        self._hooks.close()

    def _on_shard(self) -> None:
        self._began[self._dist.shard] = self._stopwatch.mark()

    def _on_gradient(self, number: int, gradient: Tensor) -> None:
        shard, values = self._dist.shard, gradient.detach()
        values = values.coalesce().values() if values.is_sparse else values
        self._seen[shard].append((number, fingerprint(values), norm_of(values)))
        self._ended[shard] = self._stopwatch.mark()

    def _of_teams(self, by_shard: dict[int, Staged], totals: StepTotals) -> list[ShardResult]:
        results = []
        for shard, (place, stages) in sorted(by_shard.items()):
            bits = zlib.crc32(repr([(one.forward, one.backward) for one in stages]).encode())
            norm = math.hypot(*(one.norm for one in stages))
            rank, seconds = self._dist.shards.owner_of(place), sum(one.seconds for one in stages)
            loss = totals.losses[place]
            results.append(ShardResult(shard, rank, loss, bits, norm, seconds, stages))
        return results

    def _result(self, shard: int, loss: float) -> ShardResult:
        seen = sorted(self._seen[shard], key=lambda one: one[0])
        gradients, norm = 0, 0.0
        if seen:
            _, fingerprints, norms = zip(*seen, strict=True)
            gradients = zlib.crc32(torch.stack(fingerprints).cpu().numpy().tobytes())
            norm = math.hypot(*torch.stack([one.float() for one in norms]).tolist())
        began = self._began[shard]
        seconds = self._stopwatch.seconds(began, self._ended.get(shard, began))
        return ShardResult(shard, self._dist.rank, loss, gradients, norm, seconds)
