"""The health check that times this rank's steps and diagnoses stragglers."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

from distroml.common.host.usage import RunQueue, processors_id
from distroml.model.jobs.health import Remedy
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.stopwatch import Clock
from distroml.runtime.training.health import trials
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.failures import guarded
from distroml.runtime.training.health.shard_results import ShardResult
from distroml.runtime.training.health.slow import verdicts
from distroml.runtime.training.health.slow.examination import Examination, Trial
from distroml.runtime.training.health.slow.suspicion import (
    LATE_S,
    RankWorkload,
    Watch,
    shares_processors,
)
from distroml.runtime.training.health.slow.verdicts import Finding, Pair, Reason
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.notes import Pace, ShardNote, StepTotals
from distroml.runtime.training.step.undo.log import UndoLog


def can_examine(context: CheckContext) -> bool:
    """Return whether the job allows the slow-rank check, and has several ranks that step together."""
    is_wanted = context.strategy.spec.health.slow_ranks != "off"
    return is_wanted and context.dist.world_size > 1 and context.strategy.repeats_steps


@guarded("slow_ranks")
class SlowRanks(Check):
    """Finds ranks that keep the others waiting, and diagnoses whether the host or the data is the cause.

    It must be the first check, so that its timings and trials exclude the work of the others.
    """

    def __init__(
        self, context: CheckContext, trial: Trial = trials.trial, users_dist: Dist | None = None
    ) -> None:
        super().__init__(context)
        self._trial = trial
        self._users_dist = users_dist or context.dist
        """The ``Dist`` that ``train_step`` receives."""
        shards = context.dist.shards
        self._seats = _seats_of(context)
        self._notes_of_ranks = [shards.of_rank(rank)[0] for rank in range(shards.world_size)]
        self._watch = Watch(self._seats)
        # A request to move lasts for one generation, so it is made again.
        reported = (
            anomaly for anomaly in context.health.slowness if anomaly.remedy is not Remedy.MOVE
        )
        self._told = verdicts.causes_in(reported)
        self._processors, self._queue = processors_id(), RunQueue()
        self._queued_s = self._queue.waited_s()
        self._read_s = self._began_s = self._waited_s = self._summed_s = self._finished_s = 0.0
        self._step = 0
        self._last_pace = Pace()
        self._is_telling = False
        """Whether the timings exchanged in the next step are from a step in which no rank was writing a checkpoint."""
        self._examination: Examination | None = None
        self._unpaired: Sequence[int] = ()
        """The suspected stragglers for which no healthy rank was left to compare with."""
        self._has_tried = False
        """Whether the current step has already run its round of timing trials."""

    def after_reading(self, seconds: float) -> None:
        self._read_s, self._has_tried = seconds, False
        self._step = self.context.run.state.step + 1

    def before_step(self, shards: Sequence[LocalBatch]) -> None:
        if self._examination and not self._has_tried:
            self._has_tried = True
            self._take_round(self._examination, shards)

    def before_attempt(self, undo: UndoLog) -> None:
        self._began_s, self._waited_s = time.perf_counter(), 0.0

    def annotate(self, notes: Sequence[ShardNote]) -> None:
        for note in notes:
            note.pace = self._last_pace

    def before_update(self, totals: StepTotals) -> None:
        self._summed_s = time.perf_counter()
        self._waited_s += self.context.step_context.waited_s

    def after_finish(self) -> None:
        self._finished_s = time.perf_counter()

    def after_step(self, totals: StepTotals) -> None:
        self._last_pace = self._pace()
        if self._is_telling and not self._has_tried:
            self._watch_step(totals.paces)
        self._is_telling = not totals.any_busy

    def close(self) -> None:
        self._queue.close()

    def _pace(self) -> Pace:
        compute_s = max(0.0, self._summed_s - self._began_s - self._waited_s)
        update_s = self._finished_s - self._summed_s
        # After the attempt the ranks may exchange metrics, where they wait for one whose update is slow.
        waited_s = self._waited_s + time.perf_counter() - self._finished_s
        return self._pace_of(waited_s, self._read_s, compute_s, update_s)

    def _pace_of(self, waited_s: float, read_s: float, compute_s: float, update_s: float) -> Pace:
        before_s = self._queued_s
        if read_s + compute_s + update_s >= LATE_S:  # a shorter step is not worth the call
            self._queued_s = self._queue.waited_s()
        queued_s = self._queued_s - before_s
        return Pace(waited_s, read_s, compute_s, update_s, queued_s, self._processors)

    def _watch_step(self, of_shards: Sequence[Pace]) -> None:
        paces = [of_shards[shard] for shard in self._notes_of_ranks]
        if suspects := self._watch.add(paces):
            clock = self._own_clock if shares_processors(paces) else time.perf_counter
            self._examine(suspects, clock)

    def _take_round(self, examination: Examination, shards: Sequence[LocalBatch]) -> None:
        if examination.take_round(shards):
            self._examination = None
            self._conclude(examination)

    def _own_clock(self) -> float:
        """Return the time on a clock that stops while this rank waits for a CPU."""
        return time.perf_counter() - self._queue.waited_s()

    def _examine(self, suspects: Sequence[int], clock: Clock) -> None:
        """Report the suspected stragglers that are slow at reading or updating, and start timing trials for slow
        compute.
        """
        partners = verdicts.partners(suspects, self._watch.punctual(), self._seats)
        pairs = [self._pair(*ranks) for ranks in partners.items()]
        computing = [
            pair for pair in pairs if verdicts.is_longer(pair.pace.compute_s, pair.usual.compute_s)
        ]
        others = [pair for pair in pairs if pair not in computing]
        self._report(others, [found for pair in others if (found := verdicts.without_trial(pair))])
        if computing:
            self._examination = Examination(
                self.context, computing, clock, partial(self._posed_trial, computing)
            )
            self._unpaired = [rank for rank in suspects if rank not in partners]

    def _pair(self, rank: int, partner: int) -> Pair:
        usual, factor = (
            self._watch.typical(partner),
            self._seats[rank].shards / self._seats[partner].shards,
        )
        usual = usual._replace(read_s=factor * usual.read_s, compute_s=factor * usual.compute_s)
        suspect = self.context.suspect
        return Pair(
            suspect(rank), suspect(partner), self._watch.typical(rank), usual, self._alias(partner)
        )

    def _alias(self, partner: int) -> int | None:
        strategy = self.context.strategy
        # A mesh routes its messages by ``dist.rank``.
        if strategy.teams or not (
            strategy.spec.entrypoint and arithmetic_flags.tells_code_from_host()
        ):
            return None
        return verdicts.alias_for(partner, self._watch.punctual())

    def _posed_trial(
        self,
        pairs: Sequence[Pair],
        context: CheckContext,
        shards: Sequence[LocalBatch],
        places: Sequence[int],
        clock: Clock,
    ) -> list[ShardResult]:
        """Run a timing trial. If shards are swapped, suspects pose as another rank, to leave out rank-specific work."""
        dist, nodes = self._users_dist, context.strategy.rank_context.layout.nodes
        alias = next((pair.alias for pair in pairs if pair.suspect.rank == dist.rank), None)
        if alias is None or list(places) == sorted(places):
            return self._trial(context, shards, places, clock)
        with dist.posing_as(alias, dist.local_rank or nodes[:alias].count(nodes[alias])):
            return self._trial(context, shards, places, clock)

    def _conclude(self, examination: Examination) -> None:
        findings = []
        for pair, (shard, times) in examination.lasting().items():
            if times is None:
                findings.append(verdicts.untried(pair))
            elif diagnosis := verdicts.from_timings(pair, shard, times, self._former_node(pair)):
                findings.append(diagnosis)
        hosts = {
            finding.suspect.node: finding for finding in findings if finding.reason is Reason.HOST
        }
        beside = map(self.context.suspect, self._unpaired)
        findings += [
            hosts[suspect.node]._replace(suspect=suspect)
            for suspect in beside
            if suspect.node in hosts
        ]
        self._report(examination.pairs, findings)

    def _former_node(self, pair: Pair) -> str:
        """Return the node on which the suspect was slow before, if it has stayed slow since moving.

        Code that does extra work on one rank looks like a slow host everywhere, and must not make that rank move
        repeatedly.
        """
        rank, node = pair.suspect.rank, pair.suspect.node
        hosts = (
            anomaly
            for anomaly in self.context.health.slowness
            if anomaly.kind is FailureKind.SLOW_HOST
        )
        nodes = [
            suspect.node
            for anomaly in hosts
            for suspect in anomaly.suspects
            if suspect.rank == rank
        ]
        has_left = nodes and nodes[-1] != node
        return nodes[-1] if has_left and self._watch.was_always_late(rank) else ""

    def _report(self, examined: Sequence[Pair], findings: Sequence[Finding]) -> None:
        explained = {finding.suspect.rank for finding in findings}
        for rank in explained | {pair.suspect.rank for pair in examined}:
            self._watch.pause(rank, is_explained=rank in explained)
        new = [finding for finding in findings if finding.cause not in self._told]
        self._told.update(finding.cause for finding in new)
        context = self.context
        for anomaly in verdicts.anomalies_of(
            new,
            generation=context.group.generation,
            step=self._step,
            moves=context.strategy.spec.health.slow_ranks != "report",
        ):
            context.report(anomaly)


def _seats_of(context: CheckContext) -> list[RankWorkload]:
    """Return each rank's node, shard count and role.

    In a mesh the role is the rank's position in its team. A rank with several positions has a unique role.
    """
    shards, nodes = context.dist.shards, context.strategy.rank_context.layout.nodes
    positions = {shard: at for team in context.strategy.teams for at, shard in enumerate(team)}
    held = map(shards.of_rank, range(shards.world_size))
    return [
        RankWorkload(node, 1, own if own[1:] else positions[own[0]])
        if positions
        else RankWorkload(node, len(own))
        for node, own in zip(nodes, held, strict=True)
    ]
