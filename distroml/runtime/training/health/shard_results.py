"""Records each logical shard's loss, gradient fingerprint and time, before gradients are summed."""

from __future__ import annotations

import math
import time
import zlib
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import partial

import torch
from msgspec import Struct
from torch import Tensor

from distroml.runtime.training.communication.stopwatch import Clock, Mark, Stopwatch
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.fingerprint import on_host, queued
from distroml.runtime.training.health.stage_results import (
    Staged,
    StageRecorder,
    StageResult,
    first_to_differ,
    norm_of,
)
from distroml.runtime.training.recovery.transfer import gather_short, gather_values
from distroml.runtime.training.state.values.seeding import draws_checksum
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.observer import AttemptObserver

RESULT_BYTES = 64


class ShardResult(Struct, frozen=True, array_like=True):
    """The loss, gradient fingerprint and compute time of one logical shard in one pass."""

    shard: int
    rank: int
    """The rank that computed the shard, or only read it if there are ``stages``; see ``culprit`` and ``work``."""
    loss: float
    """The shard's loss, multiplied by its count."""
    gradients: int
    """The fingerprint of the shard's gradients."""
    norm: float
    """The norm of the gradients, which is not finite if any of them is not."""
    seconds: float
    """The time from the first forward pass to the last gradient, excluding waits for other ranks."""
    stages: tuple[StageResult, ...] = ()
    """The result of each stage and slice, if a team of ranks computed the shard."""
    is_finite: bool = True
    """Whether the loss is finite, and so are the gradients that the strategy's probe has checked."""
    draws: int | None = None
    """The checksum of the random generators at ``dist.backward``, or None if the pass was not recorded."""

    @property
    def work(self) -> list[tuple[int, float]]:
        """The (rank, seconds) pairs of the ranks that computed the shard, in the same order of work in every pass."""
        return [(stage.rank, stage.seconds) for stage in self.stages] or [(self.rank, self.seconds)]

    def culprit(self, sound: ShardResult) -> int:
        """Return the rank that miscalculated in this pass, given the correct result ``sound``."""
        at = first_to_differ(self.stages, sound.stages)
        return self.rank if at is None else self.stages[at].rank


class Recorder(AttemptObserver):
    """Records the gradients and the time of each logical shard in one attempt, until ``results`` or ``close``."""

    def __init__(self, context: CheckContext, clock: Clock = time.perf_counter) -> None:
        self._dist = dist = context.dist
        self._group, self._probe = context.group, context.strategy.probe
        self._trained = context.step_context.trained
        self.has_seen_backward = False
        self._error: Exception | None = None
        """An error from a gradient hook. ``results`` raises it, since in the backward pass it would look like the
        user's.
        """
        self._watched: set[Tensor] = set()
        self._seen: dict[int, list[tuple[str, int | Tensor, Tensor]]] = defaultdict(list)
        self._draws: dict[int, int] = defaultdict(int)
        self._began: dict[int, Mark] = {}
        self._ended: dict[int, Mark] = {}
        self._hooks = ExitStack()
        self._stopwatch = self._hooks.enter_context(closing(Stopwatch(dist.device, clock)))
        self._stages = StageRecorder(self._stopwatch) if context.strategy.teams else None
        if self._stages is not None:
            strategy = context.strategy
            self._hooks.callback(setattr, strategy, "stage_recorder", strategy.stage_recorder)
            strategy.stage_recorder = self._stages

    def results(self, totals: StepTotals, *, goes_on: bool = False) -> list[ShardResult]:
        """Gather the results of all shards in order. All ranks call this once the gradients are summed.

        Args:
            goes_on: whether to continue recording for the step's next backward pass.
        """
        if not goes_on:
            self.close()
        if self._error is not None:
            raise self._error
        self._stopwatch.wait(self._group.wait_for)
        if self._stages is not None:
            return _of_teams(self._dist, self._stages.gather(self._group), totals)
        places = zip(self._began, self._dist.shards.mine, strict=True)
        spoiled = self._probe.not_finite()
        local_results = [
            self._result(shard, totals.losses[place], is_finite=at not in spoiled)
            for at, (shard, place) in enumerate(places)
        ]
        of_ranks = gather_short(
            self._group, local_results, list[ShardResult], RESULT_BYTES * self._dist.shards.most
        )
        return sorted(
            (result for of_rank in of_ranks for result in of_rank), key=lambda result: result.shard
        )

    def close(self) -> None:
        self._hooks.close()

    def before_backward(self) -> None:
        """Hook the trained parameters. Earlier would be too soon, since the step may unfreeze or add some."""
        if self._stages is not None:
            return
        self.has_seen_backward = True
        self._draws[self._dist.shard] = draws_checksum(self._draws[self._dist.shard])
        for parameter, name in self._trained.names.items():
            if parameter not in self._watched:
                self._watched.add(parameter)
                self._hooks.enter_context(parameter.register_hook(partial(self._on_gradient, name)))

    def before_shard(self, index: int) -> None:
        if self._stages is None:
            self._began[self._dist.shard] = self._stopwatch.mark()

    def _on_gradient(self, name: str, gradient: Tensor) -> None:
        shard, values = self._dist.shard, gradient.detach()
        try:
            values = values.coalesce().values() if values.is_sparse else values
            self._seen[shard].append((name, queued([values])[0], norm_of(values)))
        except Exception as error:
            self._error = error
        self._ended[shard] = self._stopwatch.mark()

    def _result(self, shard: int, loss: float, *, is_finite: bool) -> ShardResult:
        seen = sorted(self._seen.pop(shard, ()), key=lambda entry: entry[0])
        gradients, norm = 0, 0.0
        if seen:
            _, fingerprints, norms = zip(*seen, strict=True)
            gradients = zlib.crc32(repr(on_host(fingerprints)).encode())
            norm = math.hypot(*torch.stack([value.float() for value in norms]).tolist())
        began = self._began[shard]
        seconds = self._stopwatch.seconds(began, self._ended.get(shard, began))
        is_finite &= math.isfinite(loss)
        rank, draws = self._group.rank, self._draws.pop(shard, None)
        return ShardResult(shard, rank, loss, gradients, norm, seconds, (), is_finite, draws)


class RecordingCheck(Check):
    """A check that passes the hooks of an attempt on to its ``recorder``, while it has one."""

    recorder: Recorder | None = None

    def before_shard(self, index: int) -> None:
        if self.recorder is not None:
            self.recorder.before_shard(index)

    def before_backward(self) -> None:
        if self.recorder is not None:
            self.recorder.before_backward()


def unrecorded_results(context: CheckContext, totals: StepTotals) -> list[ShardResult]:
    """Return each shard's loss and finiteness for a pass without a ``Recorder``. All ranks must call this."""
    dist, strategy = context.dist, context.strategy
    if strategy.last_stages is not None:
        return _of_teams(dist, strategy.last_stages.gather(context.group), totals)
    own = [dist.shards.mine[place] for place in strategy.probe.not_finite()]
    spoiled = {
        shard for of_rank in gather_values(context.group, own, list[int]) for shard in of_rank
    }
    return [
        ShardResult(
            shard, dist.shards.owner_of(shard), loss, 0, 0.0, 0.0,
            is_finite=math.isfinite(loss) and shard not in spoiled,
        )
        for shard, loss in enumerate(totals.losses)
    ]  # fmt: skip


def _of_teams(dist: Dist, by_shard: dict[int, Staged], totals: StepTotals) -> list[ShardResult]:
    results = []
    for shard, (place, stages) in sorted(by_shard.items()):
        bits = zlib.crc32(repr([(stage.forward, stage.backward) for stage in stages]).encode())
        norm = math.hypot(*(stage.norm for stage in stages))
        rank, seconds = dist.shards.owner_of(place), sum(stage.seconds for stage in stages)
        loss = totals.losses[place]
        is_finite = math.isfinite(loss) and math.isfinite(norm)
        is_recorded = all(stage.is_exact for stage in stages)
        draws = hash(tuple(stage.draws for stage in stages)) if is_recorded else None
        results.append(
            ShardResult(shard, rank, loss, bits, norm, seconds, stages, is_finite, draws)
        )
    return results
