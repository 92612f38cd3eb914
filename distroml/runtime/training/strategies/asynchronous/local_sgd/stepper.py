"""The stepper for local SGD: workers train independently for a round, and then average their models.

Rounds end at fixed steps, so the result does not depend on checkpoints, evaluations or failures. Work that becomes due
within a round is done at its end.
"""

from __future__ import annotations

import time
from dataclasses import replace

from msgspec import Struct

from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.loop.training import Training
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.strategies.asynchronous.local_sgd.workers import LocalWorkers
from distroml.runtime.training.strategies.asynchronous.reports import (
    Requests,
    ShardReport,
    check_alike,
    combined,
    in_shard_order,
)
from distroml.runtime.training.strategies.asynchronous.spikes import SpikeFound
from distroml.runtime.training.strategies.asynchronous.stepper import DecoupledStepper, Tentative

ROUND_GRACE_S = 2.0
"""How long a rank that is asked to stop or move tries to finish its round, which may take hours."""


class RoundReport(Struct, frozen=True, array_like=True):
    """A rank's step results and its stop and checkpoint requests, exchanged at the end of a round."""

    steps: list[dict[int, ShardReport]]
    """The shard reports of each step. The list is empty if the rank abandoned the round, and ends early at a spike."""
    requests: Requests


class LocalStepper(DecoupledStepper):
    """A stepper that trains each worker independently for one round, and then averages the models."""

    def __init__(self, training: Training) -> None:
        assert isinstance(training.strategy, LocalWorkers)
        self.strategy = training.strategy
        super().__init__(training)

    def finish(self) -> None:
        self.strategy.finish_copying()  # an evaluation may have ended the run after a copy began

    def _train_until_meeting(self) -> tuple[Requests, Requests]:
        first = self.state.step
        self.strategy.begin_round(self.state)
        try:
            steps = self._train_alone()
            arrived_s = time.perf_counter()
            self.dist.group.wait_for_slowest()
            own = self._requests()
            own_report = RoundReport([step.shards for step in steps], own)
            reports = gather_values(self.dist.group, own_report, RoundReport)
            of_all = combined([report.requests for report in reports])
            by_step = _by_step(reports)
            if not by_step:
                self._abandon_round(first)
                return own, of_all
            self._end_round(by_step, first)
        except (CollectiveBroken, SpikeFound):
            self._abandon_round(first)
            raise
        meeting_s = time.perf_counter() - arrived_s
        for tentative, shards in zip(steps, by_step, strict=True):
            if shards:
                self._accept(tentative, shards, meeting_s / len(steps), of_all)
            else:
                self._accept_skipped(tentative)
        return own, of_all

    def _end_round(self, by_step: list[list[ShardReport]], first: int) -> None:
        """Check the round's steps and average the models. A round with only skipped steps has no average or outer step."""
        trained = {step: shards for step, shards in enumerate(by_step, start=first + 1) if shards}
        screen = self._screen()
        for step, shards in trained.items():
            check_alike(shards, step)
            screen(step, shards)
        if not trained:
            self.strategy.undo_round(self.state)
            return
        by_shard = zip(*trained.values(), strict=True)
        samples = [sum(report.samples for report in shard) for shard in by_shard]
        with self.training.reporter.taking_long():
            self.strategy.end_round(self.state, samples)

    def _train_alone(self) -> list[Tentative]:
        """Train to the end of the round or a certain loss spike, and return the tentative steps.

        The list is empty if the rank abandoned the round because it was asked to stop or move.
        """
        every = self.spec.distributed.sync_every_n_steps
        steps: list[Tentative] = []
        unasked_s = time.monotonic()
        while True:
            is_skipped = self.training.next_step_is_skipped
            tentative = self._pass_over() if is_skipped else self._train_each_worker()
            self.training.note_first_step()
            steps.append(tentative)
            if tentative.step % every == 0 or self._is_last(tentative):
                return steps
            if self._spikes and self._spikes.is_certain(tentative.shards.values()):
                return steps  # the user's code may raise an error on weights that are NaN
            if not self.training.flags():
                unasked_s = time.monotonic()
            elif time.monotonic() - unasked_s > ROUND_GRACE_S:
                return []

    def _train_each_worker(self) -> Tentative:
        tentative, batches = self._read()
        for shard, batch in batches.items():
            own = replace(batch, batch_samples=max(1, batch.samples))
            with self.strategy.as_worker(self.state, shard):
                self._compute(tentative, shard, own)
        self._end(tentative)
        return tentative

    def _abandon_round(self, first: int) -> None:
        self.strategy.undo_round(self.state)
        self._go_back_to(first)


def _by_step(reports: list[RoundReport]) -> list[list[ShardReport]]:
    """Return the reports of all shards for each step of a round, or no steps if a rank abandoned it."""
    return [
        in_shard_order(reported)
        for reported in zip(*(report.steps for report in reports), strict=False)
    ]
