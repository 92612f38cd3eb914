"""The stepper of a worker that pushes to parameter servers.

Each step reads the weights from ``max_staleness`` updates earlier, even if newer ones have arrived. So a rank waits
only when it is that far ahead of the slowest one, and timing does not affect the result.
"""

from __future__ import annotations

import time
from collections import deque
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from distroml.runtime.training.batches.indexed import LocalBatch, Ranks
from distroml.runtime.training.batches.loaded import LoadedBatches
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.health.divergence.skipping import pass_over
from distroml.runtime.training.loop.training import Boundary, Training
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.step.running_stats import RunningStatistics
from distroml.runtime.training.strategies.asynchronous.parameter_server.serving import (
    Applied,
    Contribution,
    Serving,
)
from distroml.runtime.training.strategies.asynchronous.parameter_server.strategy import (
    ParameterServer,
)
from distroml.runtime.training.strategies.asynchronous.reports import Requests
from distroml.runtime.training.strategies.asynchronous.solo import SoloRules
from distroml.runtime.training.strategies.asynchronous.spikes import SpikeFound
from distroml.runtime.training.strategies.asynchronous.stepper import DecoupledStepper, Tentative

AVERAGE_EVERY_N_STEPS = 50
"""The interval at which the workers' separate running statistics are averaged. Evaluations also average them."""


@dataclass(frozen=True)
class _Pushed:
    """A tentative step that is on its way to the servers."""

    tentative: Tentative
    before: StateBlob
    requests: Requests
    meets: bool
    """Whether every rank knows, without communication, that the ranks synchronize after this step."""
    applied: Future[Applied | None]


class ServerStepper(DecoupledStepper):
    """Computes steps ahead of the servers, and accepts them as they are applied."""

    _ahead: deque[_Pushed]
    _last: Applied | None
    """The newest step that was accepted since the ranks last synchronized."""
    _statistics: RunningStatistics
    _own_statistics: dict[int, Tensor]
    _start: Tensor

    def __init__(self, training: Training) -> None:
        assert isinstance(training.strategy, ParameterServer)
        self.strategy = training.strategy
        super().__init__(training)

    @property
    def _staleness(self) -> int:
        return self.spec.distributed.max_staleness

    def _solo_rules(self) -> SoloRules:
        return self.strategy.push_rules

    def _readers(self) -> Ranks:
        return super()._readers() if self._staleness else self.dist

    def advance(self) -> Boundary | None:
        # The ranks synchronize before a skipped step, so they skip it together.
        if self.training.next_step_is_skipped:
            return self.training.skip(
                pass_over(self.training.source, self.state.step, self._readers())
            )
        return super().advance()

    def _train_until_meeting(self) -> tuple[Requests, Requests]:
        strategy = self.strategy
        strategy.refresh(self.state)
        self._ahead, self._last = deque(), None
        self._distribute_statistics()
        serving = Serving(strategy.servers, self.dist.group, strategy.vote_after, self._screen())
        with closing(serving):
            try:
                requests = self._run_ahead(serving)
            except SpikeFound:
                self._discard_tentative_steps()
                raise
            except CollectiveBroken:
                with suppress(CollectiveBroken, SpikeFound):  # what the servers have applied counts
                    while self._ahead:
                        self._accept_oldest()
                self._discard_tentative_steps()
                raise
        self._discard_tentative_steps()
        self.dist.group.check()
        return requests

    def _run_ahead(self, serving: Serving) -> tuple[Requests, Requests]:
        ahead = self._ahead
        while True:
            must_wait = len(ahead) > self._staleness or (ahead and ahead[-1].meets)
            if must_wait or (ahead and ahead[0].applied.done()):
                pushed, applied = self._accept_oldest()
                if pushed.meets or applied.calls_meeting:
                    return pushed.requests, applied.requests
            else:
                ahead.append(self._push(serving))

    # --- computing ---------------------------------------------------------------------------------------------

    def _push(self, serving: Serving) -> _Pushed:
        strategy = self.strategy
        tentative, batches = self._read()
        strategy.use_weights(self._staleness - len(self._ahead))
        before, assumed = strategy.snapshot(self.state), self._assumed_samples(batches)
        pushes, statistics = {}, {}
        for place, (shard, batch) in enumerate(batches.items()):
            if place:
                strategy.go_back(self.state, before)
            own = self._own_statistics[shard]
            self._statistics.put(own)
            with strategy.push_rules.recording(self.state) as pushes[shard]:
                self._compute(tentative, shard, replace(batch, batch_samples=assumed))
            self._statistics.pack(own)
            statistics[shard] = bytes(own.numpy())
        self._end(tentative)
        requests = self._requests()
        contribution = Contribution(
            tentative.step,
            pushes,
            tentative.shards,
            statistics,
            assumed,
            requests,
            self.training.handled_request,
        )
        applied = serving.submit(contribution)
        return _Pushed(tentative, before, requests, self._meets_after(tentative), applied)

    def _assumed_samples(self, batches: dict[int, LocalBatch]) -> int:
        """Return the global batch size, or the configured one if the other workers' loaders cannot be queried."""
        if self._staleness and isinstance(self.training.source, LoadedBatches):
            return self.spec.hyperparameters.batch_size
        return next(iter(batches.values())).batch_samples

    def _meets_after(self, tentative: Tentative) -> bool:
        every = self.training.evaluation_frequency
        return (
            not self.training.has_stepped  # what follows a generation's first step reads the pieces
            or self._is_last(tentative)
            or tentative.step + 1 in self.training.skips
            or (tentative.ends_epoch if every is None else self.training.is_due(every))
            or self.training.save_is_due(asked=False)
            or self.training.alignment_is_due()
            or any(observer.wants_meeting(tentative.step) for observer in self.training.observers)
            or (self._statistics.size_bytes > 0 and self._averages_statistics)
        )

    # --- accepting ---------------------------------------------------------------------------------------------

    def _accept_oldest(self) -> tuple[_Pushed, Applied]:
        began_s = time.perf_counter()
        applied = self._ahead[0].applied.result()
        if applied is None:
            raise CollectiveBroken(self.dist.group.broken)
        pushed, self._last = self._ahead.popleft(), applied
        self.strategy.pulled.advance(applied.changed, applied.take_weights())
        waited_s = time.perf_counter() - began_s
        self._accept(pushed.tentative, applied.shards, waited_s, applied.requests)
        return pushed, applied

    def _discard_tentative_steps(self) -> None:
        """Discard the tentative steps, and load the latest statistics and weights into the model."""
        if self._ahead:
            self.strategy.go_back(self.state, self._ahead[0].before)
            self._go_back_to(self._ahead[0].tentative.step - 1)
            self._ahead.clear()
        if self._last is not None and self._statistics.size_bytes:
            self._collect_statistics(self._last)
        self.strategy.use_weights(0)

    # --- running statistics ------------------------------------------------------------------------------------

    @property
    def _averages_statistics(self) -> bool:
        return not self._staleness or self.training.has_reached(AVERAGE_EVERY_N_STEPS)

    def _distribute_statistics(self) -> None:
        """Give each of this rank's workers its own copy of the running statistics."""
        model, shards = self.state.model, self.dist.shards
        self._statistics = RunningStatistics(dict(model.named_modules()), places_of(model))
        # Sums need one extra row, with the values from which all workers started.
        rows, count = self.strategy.pulled.statistics, shards.count + self._statistics.needs_start
        if rows is None or rows.shape != (count, self._statistics.size_bytes):
            shared = torch.empty(self._statistics.size_bytes, dtype=torch.uint8)
            self._statistics.pack(shared)
            rows = shared.expand(count, -1)
        self._start = rows[shards.count :].clone()
        self._statistics.start_from(rows[-1])
        self._own_statistics = {shard: rows[shard].clone() for shard in shards.mine}

    def _collect_statistics(self, last: Applied) -> None:
        """Merge the workers' running statistics into the model, and store each worker's own until an average is due.

        That way a checkpoint or a failure does not change the statistics that a worker continues with.
        """
        packed = torch.frombuffer(bytearray().join(last.statistics), dtype=torch.uint8)
        rows = packed.view(len(last.statistics), -1)
        samples = [float(report.samples) for report in last.shards]
        of_steps = self._staleness > 0 and arithmetic_flags.merges_state_by_update()
        self._statistics.combine(rows, samples, of_several_steps=of_steps)
        per_worker = None if self._averages_statistics else torch.cat([rows, self._start])
        self.strategy.pulled.statistics = per_worker
