"""``SlowRanks``: measures this rank's steps, and examines the ranks that keep the others waiting."""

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
from distroml.runtime.training.health.slow.suspicion import LATE_S, Seat, Watch, shares_processors
from distroml.runtime.training.health.slow.verdicts import Finding, Pair, Reason
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.notes import Pace, ShardNote, StepTotals
from distroml.runtime.training.step.undo.log import UndoLog


def can_examine(context: CheckContext) -> bool:
    """Whether several ranks take their steps together, and the job allows it."""
    is_wanted = context.strategy.spec.health.slow_ranks != "off"
    return is_wanted and context.dist.world_size > 1 and context.strategy.repeats_steps


@guarded("slow_ranks")
class SlowRanks(Check):
    """Must be the first check: its times and trials must not include what the others do."""

    def __init__(
        self, context: CheckContext, trial: Trial = trials.trial, users_dist: Dist | None = None
    ) -> None:
        super().__init__(context)
        self._trial = trial
        self._users_dist = users_dist or context.dist
        """The one that ``train_step`` gets."""
        shards = context.dist.shards
        self._seats = _seats_of(context)
        self._notes_of_ranks = [shards.of_rank(rank)[0] for rank in range(shards.world_size)]
        self._watch = Watch(self._seats)
        # A request to move lasts for one generation, so it is made again.
        told = (one for one in context.health.slowness if one.remedy is not Remedy.MOVE)
        self._told = verdicts.causes_in(told)
        self._processors, self._queue = processors_id(), RunQueue()
        self._queued_s = self._queue.waited_s()
        self._read_s = self._began_s = self._waited_s = self._summed_s = 0.0
        self._step = 0
        self._last_pace = Pace()
        self._is_telling = False
        """Whether the times in the next notes are of a step in which no rank also wrote a checkpoint."""
        self._examination: Examination | None = None
        self._unpaired: Sequence[int] = ()
        """Suspects for which the examination had no partner left."""
        self._has_tried = False
        """Whether the present step has had its round of an examination."""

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

    def after_step(self, totals: StepTotals) -> None:
        self._last_pace = self._pace()
        if self._is_telling and not self._has_tried:
            self._watch_step(totals.paces)
        self._is_telling = not totals.any_busy

    def close(self) -> None:
        self._queue.close()

    def _pace(self) -> Pace:
        compute_s = max(0.0, self._summed_s - self._began_s - self._waited_s)
        update_s = time.perf_counter() - self._summed_s
        return self._pace_of(self._waited_s, self._read_s, compute_s, update_s)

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
        """Stands still while this rank waits for a CPU."""
        return time.perf_counter() - self._queue.waited_s()

    def _examine(self, suspects: Sequence[int], clock: Clock) -> None:
        """Explain at once what needs no trial."""
        partners = verdicts.partners(suspects, self._watch.punctual(), self._seats)
        pairs = [self._pair(*ranks) for ranks in partners.items()]
        computing = [
            one for one in pairs if verdicts.is_longer(one.pace.compute_s, one.usual.compute_s)
        ]
        others = [one for one in pairs if one not in computing]
        self._report(others, [found for one in others if (found := verdicts.without_trial(one))])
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
        """Make a trial. If shards are swapped, suspects run under their aliases and so leave out their extra work."""
        dist, nodes = self._users_dist, context.strategy.rank_context.layout.nodes
        alias = next((one.alias for one in pairs if one.suspect.rank == dist.rank), None)
        if alias is None or list(places) == sorted(places):
            return self._trial(context, shards, places, clock)
        with dist.posing_as(alias, dist.local_rank or nodes[:alias].count(nodes[alias])):
            return self._trial(context, shards, places, clock)

    def _conclude(self, examination: Examination) -> None:
        findings = []
        for pair, (shard, times) in examination.lasting().items():
            if times is None:
                findings.append(verdicts.untried(pair))
            elif found := verdicts.from_timings(pair, shard, times, self._former_node(pair)):
                findings.append(found)
        hosts = {one.suspect.node: one for one in findings if one.reason is Reason.HOST}
        beside = map(self.context.suspect, self._unpaired)
        findings += [hosts[one.node]._replace(suspect=one) for one in beside if one.node in hosts]
        self._report(examination.pairs, findings)

    def _former_node(self, pair: Pair) -> str:
        """Code that does more on one rank looks like a slow host wherever that rank is. It must not tour the cluster."""
        rank, node = pair.suspect.rank, pair.suspect.node
        hosts = (one for one in self.context.health.slowness if one.kind is FailureKind.SLOW_HOST)
        nodes = [one.node for found in hosts for one in found.suspects if one.rank == rank]
        has_left = nodes and nodes[-1] != node
        return nodes[-1] if has_left and self._watch.was_always_late(rank) else ""

    def _report(self, examined: Sequence[Pair], findings: Sequence[Finding]) -> None:
        explained = {one.suspect.rank for one in findings}
        for rank in explained | {one.suspect.rank for one in examined}:
            self._watch.pause(rank, is_explained=rank in explained)
        new = [one for one in findings if one.cause not in self._told]
        self._told.update(one.cause for one in new)
        context = self.context
        for anomaly in verdicts.anomalies_of(
            new,
            generation=context.group.generation,
            step=self._step,
            moves=context.strategy.spec.health.slow_ranks != "report",
        ):
            context.report(anomaly)


def _seats_of(context: CheckContext) -> list[Seat]:
    """In a mesh a rank's role is its position in its team. One with several positions has no equal."""
    shards, nodes = context.dist.shards, context.strategy.rank_context.layout.nodes
    positions = {shard: at for team in context.strategy.teams for at, shard in enumerate(team)}
    held = map(shards.of_rank, range(shards.world_size))
    return [
        Seat(node, 1, own if own[1:] else positions[own[0]]) if positions else Seat(node, len(own))
        for node, own in zip(nodes, held, strict=True)
    ]
