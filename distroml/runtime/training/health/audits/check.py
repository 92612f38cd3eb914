"""The audit check, which delays the update of an audited step until a second pass has confirmed it.

A step's first backward pass is compared with a trial on other nodes. Later backward passes depend on gradient sums,
which a trial adds in a different order, so they are repeated locally. After a mismatch the step is withdrawn, and both
passes are repeated until ``verdicts.judge`` reaches a decision.

Unless the job has requested audits, the user's code first runs locally. If that pass has side effects, its result is
used.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import torch

from distroml.model.jobs.health import Suspect
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.health.audits import findings
from distroml.runtime.training.health.audits.findings import Fault, finding_of
from distroml.runtime.training.health.audits.sampling import next_audited
from distroml.runtime.training.health.audits.verdicts import (
    NOT_FINITE,
    Error,
    Outcome,
    Result,
    Verdict,
    judge,
    may_blame,
)
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.failures import guarded
from distroml.runtime.training.health.repeats import permission
from distroml.runtime.training.health.repeats.backup import has_own_step
from distroml.runtime.training.health.shard_results import (
    Recorder,
    RecordingCheck,
    ShardResult,
    unrecorded_results,
)
from distroml.runtime.training.health.trials import places_in, trial
from distroml.runtime.training.loop.finiteness import scales_loss
from distroml.runtime.training.recovery.transfer import gather_short
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.observer import StepRepeated
from distroml.spec import JobSpec
from distroml.spec.health import audit_interval

MAX_CALLS = 8
"""The most calls of ``dist.backward`` per step that are audited. Each costs an extra pass up to that call."""
FINITE = "finite"
_ENDING = {
    Outcome.IRREPRODUCIBLE: findings.IRREPRODUCIBLE,
    Outcome.DISPUTED: findings.DISPUTED,
    Outcome.SELECTIVE: findings.DEPENDS_ON_PROCESS,
    Outcome.OTHER_DRAWS: findings.OTHER_DRAWS,
    Outcome.REPEATABLE: findings.REPEATABLE,
}
"""The outcomes that end audits and blame no host, with the reason that is logged."""


class TrialObstacles(NamedTuple):
    """The conditions that rule out recomputing shards on other ranks. Each applies if any rank reports it."""

    have_ended: bool = False
    exchanges: bool = False
    """Whether ``train_step`` uses collectives, so that a shard's result depends on where the others run."""
    is_bound: bool = False
    """Whether another rank could get a different result for this rank's shards."""


class Pass(NamedTuple):
    """The results of all shards in one computation of a step."""

    results: Sequence[ShardResult]
    is_trial: bool = False
    is_recorded: bool = True
    """Whether a ``Recorder`` observed the pass. If not, only ``loss`` and ``is_finite`` are known."""


@dataclass
class Audit:
    """The progress of one step's audit."""

    is_sampled: bool = False
    is_whole: bool = True
    """Whether all calls of ``dist.backward`` are audited, rather than only those that were not finite."""
    passes: dict[int, list[Pass]] = field(default_factory=lambda: defaultdict(list))
    """The passes so far for each call of ``dist.backward``, numbered from 1."""
    repeats: Counter[int] = field(default_factory=Counter)
    """The number of times that the step was undone and repeated, by call of ``dist.backward``."""
    is_due: bool = True
    """Whether the first ``dist.backward`` must be recomputed on other ranks before the next local pass."""
    doubted: tuple[Error, Hashable] | None = None
    """An error that the user's code may have caused, with the correct value."""
    has_doubted: bool = False
    has_compared_holders: bool = False
    has_reported: bool = False


def may_audit(spec: JobSpec) -> bool:
    """Return whether the job allows recomputing any step, sampled or not, for a bitwise comparison."""
    return spec.health.audit_every_n_steps != 0 and _has_exact_kernels(spec)


def _has_exact_kernels(spec: JobSpec) -> bool:
    is_lenient = spec.backend == "nccl" and torch.is_deterministic_algorithms_warn_only_enabled()
    return spec.resources.deterministic_kernels and not is_lenient


@guarded("audits")
class Audits(RecordingCheck):
    """Recomputes sampled and non-finite steps before their update, to find hosts that miscalculate."""

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._adapter, self._spec = context.strategy.adapter, context.strategy.spec
        self._every = audit_interval(self._spec, has_own_step=has_own_step(self._adapter))
        self._is_scheduled = self._every > 0
        """Whether steps are audited at intervals even when no host is known to be faulty."""
        self._effects = permission.effects_of(context)
        self._is_asked_for = bool(self._spec.health.audit_every_n_steps)
        self._may_audit = may_audit(self._spec)
        if context.health.audits_all and self._may_audit:
            self._every = 1
        self._step = self._next_audited = 0
        """The current step and the next one to audit, counted from 1."""
        self._not_finite_step: int | None = None
        """The latest step whose non-finite result was accepted as the model's own."""
        self._audit: Audit | None = None
        self._is_given_up = False
        """Whether the current step's audit was abandoned because the step cannot safely be repeated."""
        self._standing: TrialObstacles | None = None
        self._marked: set[Suspect] = set()
        self._unexplained = 0
        self._totals: StepTotals | None = None

    # --- the step loop's calls ---------------------------------------------------------------------------------

    @property
    def is_auditing(self) -> bool:
        return self._is_scheduled and not self.context.run.control.audits_ended

    def begin(self) -> None:
        context = self.context
        context.strategy.probe.is_on = self._spec.health.repeat_not_finite
        context.requests.audit = self._on_request
        if self._every:
            # Skip the generation's first step unless every step is audited. It completes a recovery, and may initialize
            # things that later steps use.
            first = context.run.state.step + 1 + (self._every > 1)
            self._next_audited = next_audited(first, self._every, self._spec.seed)

    def before_step(self, shards: Sequence[LocalBatch]) -> None:
        step = self.context.run.state.step + 1
        if step != self._step:
            self._forget_step()
            self._step = step
            is_due = self._every > 0 and step >= self._next_audited
            is_observed = self._may_repeat or self._spec.health.slow_ranks is None
            if self._effects is not None and is_observed:
                is_audited = is_due and not self.context.run.control.audits_ended
                self._effects.begin_step(self.context, is_audited=is_audited)
            if is_due:
                self._next_audited = next_audited(step + 1, self._every, self._spec.seed)
                if not self._agree().have_ended:
                    may_try_first = self._effects is None or self._is_asked_for
                    # A trial needs the loss weights that a run's first local pass sets, so that pass comes first.
                    may_try_first &= bool(self.context.step_context.count_units)
                    self._audit = Audit(is_sampled=self._every > 1, is_due=may_try_first)
            if self._audit is None and self._spec.entrypoint and self._may_repeat:
                self.context.backups.take_precaution(shards)
        if self._audit is not None:
            self._prepare(self._audit, shards)

    def before_update(self, totals: StepTotals) -> None:
        self._totals = totals
        if self._effects is not None:
            self._effects.end_pass(self.context)
        audit, call = self._audit, self.context.attempt.part.call_index + 1
        is_suspect = not totals.is_finite and self._spec.health.repeat_not_finite
        if is_suspect and self._not_finite_step in (self._step - 1, self._step):
            self._not_finite_step, is_suspect = self._step, False
        if self._is_given_up or (audit is None and not is_suspect):
            return
        if audit is None:
            self._begin_late(Audit(is_whole=False), totals)
            return
        assert self.recorder is not None
        results = self.recorder.results(totals, goes_on=True)
        if is_suspect or call in audit.passes or (audit.is_whole and call <= MAX_CALLS):
            audit.passes[call].append(Pass(results))
            self._decide(audit, call)

    def before_skip(self, save: Callable[[], None]) -> None:
        """Forget the skipped step. It has not changed the state, so a NaN in the next step has its own cause."""
        self._forget_step()
        self._not_finite_step = None

    def after_step(self, totals: StepTotals) -> None:
        self._forget_step()

    def go_back_to(self, step: int) -> None:
        """Forget all observations of the steps after ``step``, which have been rolled back."""
        self._forget_step()
        self._step = step
        if self._not_finite_step is not None and self._not_finite_step > step:
            self._not_finite_step = None
        if self._every:
            self._next_audited = next_audited(step + 1, self._every, self._spec.seed)

    def close(self) -> None:
        self._forget_step()
        self.context.strategy.probe.is_on = False
        self.context.requests.audit = lambda: None  # break the cycle, to free the gradient buckets

    def _on_request(self) -> None:
        assert self._totals is not None
        is_known = self._audit is not None or self._not_finite_step == self._step
        if not is_known and not self._is_given_up and self._may_audit:
            self._begin_late(Audit(), self._totals)

    def _forget_step(self) -> None:
        self._stop_recording()
        self._audit, self._is_given_up = None, False
        if self._effects is not None:
            self._effects.close()

    def _stop_recording(self) -> None:
        if self.recorder is not None:
            self.recorder.close()
            self.recorder = None

    # --- passes ------------------------------------------------------------------------------------------------

    def _begin_late(self, audit: Audit, totals: StepTotals) -> None:
        """Start an audit of a step whose first pass has already run without a recorder."""
        call = self.context.attempt.part.call_index + 1
        results = unrecorded_results(self.context, totals)
        audit.passes[call].append(Pass(results, is_recorded=False))
        audit.is_due = call == 1
        self._audit = audit
        self._withdraw(audit, call)
        if not totals.is_finite:
            self._not_finite_step = self._step

    def _withdraw(self, audit: Audit, call: int) -> None:
        """Raise ``StepRepeated``, or abandon the audit if the step cannot safely be repeated."""
        if permission.all_can_roll_back(self.context) and (
            audit.repeats[call] or self._is_harmless(audit, call)
        ):
            audit.repeats[call] += 1
            raise StepRepeated
        self._is_given_up = True
        self._stop_recording()

    def _is_harmless(self, audit: Audit, call: int) -> bool:
        """Return whether the current pass can safely be repeated. If a sampled audit cannot, clear ``is_auditing``."""
        results = audit.passes[call][-1].results
        may_be_overflow = not audit.is_whole and all(
            math.isfinite(shard_result.loss) for shard_result in results
        )
        # If each shard is finite, their sum has overflowed.
        spoiled = sum(not shard_result.is_finite for shard_result in results) or len(results)
        if not permission.why_not_repeatable(
            self.context, overflowed_shards=spoiled * may_be_overflow
        ):
            return True
        # An audit that does not take place verifies no checkpoint.
        self._is_scheduled &= not audit.is_sampled
        return False

    def _prepare(self, audit: Audit, shards: Sequence[LocalBatch]) -> None:
        """Run the trials that precede the next local pass, and start recording that pass."""
        context = self.context
        self._stop_recording()
        if audit.repeats:
            if self._effects is not None and not self._is_asked_for:
                self._effects.remove_new_hooks(context)
            self._agree()
        if not audit.has_compared_holders and self._has_trouble(audit):
            audit.has_compared_holders = True
            context.requests.compare_holders()  # or corrupt weights would look like a faulty host
        backup = context.backups.plan(shards)
        if self._effects is not None and self._is_asked_for:
            backup.restore_variables = self._effects.keep_attributes(context)
        if audit.doubted is not None:
            doubted, audit.doubted = audit.doubted, None
            if self._is_caused_by_code(audit, shards, *doubted):
                self._end(findings.DEPENDS_ON_RANK)
        if audit.is_due and self._may_swap and (turns := self._places_elsewhere):
            trials = sum(step_pass.is_trial for step_pass in audit.passes[1])
            if results := trial(context, shards, turns[trials % len(turns)]):
                audit.passes[1].append(Pass(results, is_trial=True))
        audit.is_due = False
        self.recorder = Recorder(context)

    @cached_property
    def _places_elsewhere(self) -> list[list[int]]:
        """The placements that rotate the shards by one node and by two, unless they move nothing."""
        turns = [places_in(self.context, turn) for turn in (1, 2)]
        return [places for places in turns if places != sorted(places)]

    def _is_caused_by_code(
        self, audit: Audit, shards: Sequence[LocalBatch], error: Error, sound: Hashable
    ) -> bool:
        """Return whether a rank's repeated error is caused by the user's code.

        That is so if the error follows the rank number to another worker, or disappears with a copy of the batch.
        """
        context, owner_of = self.context, self.context.dist.shards.owner_of
        unmoved = list(range(context.dist.shards.count))
        nodes, shard = context.strategy.rank_context.layout.nodes, error.shard

        def distance(places: list[int]) -> tuple[bool, bool]:
            rank = owner_of(places[shard])
            return nodes[rank] != nodes[error.rank], rank != error.rank

        def is_sound(places: list[int]) -> bool | None:
            results = trial(context, shards, places)
            return self._value_of(results[shard]) == sound if results else None

        places = max([unmoved, *self._places_elsewhere], key=distance)
        if owner_of(places[shard]) != error.rank and not context.strategy.teams:
            with context.dist.posing_as(error.rank, nodes[: error.rank].count(nodes[error.rank])):
                if not is_sound(places):
                    return True
        is_own_shard = owner_of(shard) == error.rank
        return is_own_shard and is_sound(unmoved) is not False

    # --- decisions ---------------------------------------------------------------------------------------------

    def _decide(self, audit: Audit, call: int) -> None:
        """Compare the passes so far, and then repeat the step, report their errors or end audits, as needed."""
        verdict = self._judge(audit, call)
        if verdict.outcome is not Outcome.OPEN and (error := self._doubtful(audit, verdict)):
            audit.doubted, audit.has_doubted = (error, verdict.sound[error.shard]), True
        if verdict.outcome is Outcome.OPEN or audit.doubted:
            audit.is_due = call == 1 and verdict.outcome is Outcome.OPEN
            self._withdraw(audit, call)
            if len(audit.passes[call]) > 1:
                self._say(
                    f"the passes over step {self._step} differ, and it cannot be undone any more"
                )
        elif verdict.outcome in _ENDING:
            self._end(_ENDING[verdict.outcome])
        elif verdict.errors and not audit.has_reported:
            audit.has_reported = True
            self._report(audit, self._counted(audit, call), verdict)
        if not all(shard_result.is_finite for shard_result in audit.passes[call][-1].results):
            self._not_finite_step = self._step

    def _judge(self, audit: Audit, call: int) -> Verdict:
        passes = self._counted(audit, call)
        losses = {
            (r.shard, r.loss)
            for step_pass in passes
            if step_pass.is_recorded
            for r in step_pass.results
        }

        def result(shard_result: ShardResult, *, is_recorded: bool) -> Result:
            is_unknown = (
                not is_recorded
                and shard_result.is_finite
                and (shard_result.shard, shard_result.loss) in losses
            )
            value = None if is_unknown and self._compares_bits else self._value_of(shard_result)
            return Result(
                shard_result.rank, self._units_of(shard_result), value, shard_result.draws
            )

        results_by_pass = [
            [result(r, is_recorded=step_pass.is_recorded) for r in step_pass.results]
            for step_pass in passes
        ]
        has_user_code = bool(self._spec.entrypoint) and arithmetic_flags.tells_code_from_host()
        return judge(
            results_by_pass,
            audit.repeats[call],
            has_user_code=has_user_code and self._compares_bits,
            # Only a job that asks for audits vouches for code that is the same on all ranks.
            may_depend_on_rank=bool(self._spec.entrypoint) and not self._is_asked_for,
        )

    def _counted(self, audit: Audit, call: int) -> list[Pass]:
        """Return the passes that count for ``call``, leaving out trials if they have since been ruled out."""
        return [
            step_pass
            for step_pass in audit.passes[call]
            if self._may_swap or not step_pass.is_trial
        ]

    def _value_of(self, result: ShardResult) -> Hashable:
        if not result.is_finite:
            return NOT_FINITE
        return (result.loss, result.gradients) if self._compares_bits else FINITE

    def _has_trouble(self, audit: Audit) -> bool:
        """Return whether the step was repeated for a suspected fault, rather than for a routine second pass."""
        for call in audit.repeats:
            passes = audit.passes[call]
            if len(passes) > 1 or not passes[0].is_recorded:
                return True
        return False

    def _doubtful(self, audit: Audit, verdict: Verdict) -> Error | None:
        is_blaming = verdict.outcome in (Outcome.CONFIRMED, Outcome.PERSISTENT)
        if audit.has_doubted or not (is_blaming and self._spec.entrypoint and self._may_swap):
            return None
        return next((error for error in verdict.errors if not error.is_transient), None)

    def _report(self, audit: Audit, passes: Sequence[Pass], verdict: Verdict) -> None:
        context, is_persistent = self.context, verdict.outcome is Outcome.PERSISTENT
        is_finite = any(error.is_finite for error in verdict.errors)
        is_scaled = scales_loss(self._adapter, context.run.state)
        if not self._compares_bits and (is_finite or is_scaled):
            return  # nondeterministic kernels may overflow in only some passes
        if is_persistent and is_finite and not self._every:
            self._end(findings.DEPENDS_ON_RANK)  # no bitwise audits are scheduled
            return
        ranks = {self._culprit(passes, verdict, error) for error in verdict.errors} - {None}
        units = {self._unit_of(rank) for rank in range(context.group.world_size)}
        standing = self._standing or TrialObstacles()
        is_blamed = may_blame({self._unit_of(rank) for rank in ranks if rank is not None}, units)
        named = sorted(rank for rank in ranks if rank is not None and is_blamed)
        fault = Fault(
            generation=context.group.generation,
            step=self._step,
            suspects=() if standing.have_ended else tuple(map(context.suspect, named)),
            is_finite=is_finite,
            passes=len({error.number for error in verdict.errors}),
            is_persistent=is_persistent,
            is_sampled=audit.is_sampled,
        )
        is_asked_for = bool(self._spec.health.audit_every_n_steps)
        finding = finding_of(fault, context.health, self._marked, is_asked_for=is_asked_for)
        self._marked.update(fault.suspects)
        # A collective spreads one host's error to all.
        self._unexplained += is_finite and not fault.suspects and not standing.exchanges
        # Report an acquittal first, since the replicated log keeps only one of a step's similar anomalies.
        if finding.ends_audits or self._unexplained >= findings.MAX_UNEXPLAINED:
            self._end(finding.ends_audits or findings.NOW_AND_THEN)
        if finding.anomaly is not None:
            context.report(finding.anomaly)

    def _culprit(self, passes: Sequence[Pass], verdict: Verdict, error: Error) -> int | None:
        """Return the rank that caused ``error``, or None if several ranks computed the shard in an unrecorded pass."""
        wrong = passes[error.number]
        if not wrong.is_recorded and not wrong.results[error.shard].stages:
            return None if self.context.strategy.teams else error.rank
        recorded = (step_pass.results[error.shard] for step_pass in passes if step_pass.is_recorded)
        sound = next(
            result for result in recorded if self._value_of(result) == verdict.sound[error.shard]
        )
        return wrong.results[error.shard].culprit(sound)

    def _end(self, why: str) -> None:
        """End audits for this run. Afterwards only non-finite steps are repeated, and only locally."""
        standing = self._standing or TrialObstacles()
        if self._every and not standing.have_ended:
            self._say(
                f"recomputation checks end for this run in step {self._step}: {why}. No host is blamed"
            )
            self._acquit(why)
        self.context.run.control.audits_ended = True
        self._standing = standing._replace(have_ended=True)

    def _acquit(self, why: str) -> None:
        context = self.context
        if anomaly := findings.acquittal(
            why, context.health, self._marked, generation=context.group.generation, step=self._step
        ):
            context.report(anomaly)

    def _say(self, text: str) -> None:
        if self.context.group.rank == 0:
            say(text)

    # --- what the ranks know -----------------------------------------------------------------------------------

    def _agree(self) -> TrialObstacles:
        """Combine the ``TrialObstacles`` of all ranks, since a failure may have left them with different knowledge."""
        if self._standing is None or (self._spec.entrypoint and not self._standing.have_ended):
            standings = gather_short(self.context.group, self._own_standing(), TrialObstacles)
            self._standing = TrialObstacles(*map(any, zip(*standings, strict=True)))
            if self._may_swap and self._shards_stay():
                self._standing = self._standing._replace(is_bound=True)
        return self._standing

    def _shards_stay(self) -> bool:
        reason = permission.why_shards_stay(self.context, is_asked_for=self._is_asked_for)
        if reason:
            permission.log_pinned_shards(self.context, reason)
        return bool(reason)

    def _own_standing(self) -> TrialObstacles:
        context = self.context
        control, is_own = context.run.control, has_own_step(self._adapter)
        has_drifted = control.may_have_drifted or not context.step_context.rounds_alike
        # After drift, even ranks that round identically may hold different weights or values.
        may_differ = (
            bool(context.strategy.rank_context.layout.holders)
            or is_own
            or not arithmetic_flags.aligns_replicas()
        )
        is_bound = (has_drifted and may_differ) or permission.pins_shards(context)
        return TrialObstacles(control.audits_ended, context.dist.has_exchanged, is_bound)

    @property
    def _may_swap(self) -> bool:
        return self._standing is not None and not any(self._standing)

    @property
    def _may_repeat(self) -> bool:
        return self._spec.health.repeat_not_finite or self._may_audit

    @property
    def _compares_bits(self) -> bool:
        return _has_exact_kernels(self._spec) and not (self._standing and self._standing.have_ended)

    def _units_of(self, result: ShardResult) -> Hashable:
        return frozenset(self._unit_of(rank) for rank, _ in result.work)

    def _unit_of(self, rank: int) -> Hashable:
        """Return the fault domain blamed for a rank's errors: its node, or the rank itself on GPUs or a single node."""
        nodes = self.context.strategy.rank_context.layout.nodes
        return rank if self._spec.backend == "nccl" or len(set(nodes)) == 1 else nodes[rank]
