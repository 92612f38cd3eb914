"""``Audits``: no update is made of an audited step before another pass has confirmed it.

The first backward pass of a step is compared with a trial on other nodes. Later ones depend on sums, which a trial has in another
order, so they are repeated at home. After a difference the step is withdrawn, and both are made again until ``verdicts`` decides.

Unless the job has asked for audits, the user's code first runs at home. If that pass has side effects, it is the one that counts.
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
"""Calls of ``dist.backward`` in a step that are audited. Each costs a pass up to it."""
FINITE = "finite"


class Standing(NamedTuple):
    """What a rank knows that bears on an audit. It counts if any rank says so."""

    have_ended: bool = False
    exchanges: bool = False
    """``train_step`` uses collectives, so a shard's result depends on where the others are."""
    is_bound: bool = False
    """Another rank could not compute its shards alike."""


class Pass(NamedTuple):
    results: Sequence[ShardResult]
    is_trial: bool = False
    is_recorded: bool = True
    """False: only ``loss`` and ``is_finite`` are known."""


@dataclass
class Audit:
    """Of one step."""

    is_sampled: bool = False
    is_whole: bool = True
    """False: of those calls of ``dist.backward`` only that were not finite."""
    passes: dict[int, list[Pass]] = field(default_factory=lambda: defaultdict(list))
    """By that call."""
    repeats: Counter[int] = field(default_factory=Counter)
    """How often the step was withdrawn in each."""
    is_due: bool = True
    """Whether the first call needs another trial."""
    doubted: tuple[Error, Hashable] | None = None
    """An error that the code may have made, with the sound value."""
    has_doubted: bool = False
    has_compared_holders: bool = False
    has_reported: bool = False


def may_audit(spec: JobSpec) -> bool:
    """Whether a step may be computed again to compare its bits, also one that is not sampled."""
    return spec.health.audit_every_n_steps != 0 and _has_exact_kernels(spec)


def _has_exact_kernels(spec: JobSpec) -> bool:
    is_lenient = spec.backend == "nccl" and torch.is_deterministic_algorithms_warn_only_enabled()
    return spec.resources.deterministic_kernels and not is_lenient


@guarded("audits")
class Audits(RecordingCheck):
    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._adapter, self._spec = context.strategy.adapter, context.strategy.spec
        self._every = audit_interval(self._spec, has_own_step=has_own_step(self._adapter))
        self._is_scheduled = self._every > 0
        """Whether it audits also without a faulty host."""
        self._effects = permission.effects_of(context)
        self._is_asked_for = bool(self._spec.health.audit_every_n_steps)
        self._may_audit = may_audit(self._spec)
        if context.health.audits_all and self._may_audit:
            self._every = 1
        self._step = self._next_audited = 0
        """Counted from 1."""
        self._not_finite_step: int | None = None
        """The newest that is not finite by itself."""
        self._audit: Audit | None = None
        self._is_given_up = False
        """Whether the present step cannot be withdrawn."""
        self._standing: Standing | None = None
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
            # Unless all are audited, not the first: a recovery ends with it, and it may set up what later ones use.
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
                    # A trial needs the weights that a run's first pass at home sets. The audit makes that pass, to compare it too.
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
        """The state is sound, so a NaN in the next step has a cause of its own."""
        self._forget_step()
        self._not_finite_step = None

    def after_step(self, totals: StepTotals) -> None:
        self._forget_step()

    def go_back_to(self, step: int) -> None:
        """Later steps were given up. What was seen of them does not count for their next passes."""
        self._forget_step()
        self._step = step
        if self._not_finite_step is not None and self._not_finite_step > step:
            self._not_finite_step = None
        if self._every:
            self._next_audited = next_audited(step + 1, self._every, self._spec.seed)

    def close(self) -> None:
        self._forget_step()
        self.context.strategy.probe.is_on = False
        self.context.requests.audit = lambda: None  # no cycle keeps the model's buckets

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
        call = self.context.attempt.part.call_index + 1
        results = unrecorded_results(self.context, totals)
        audit.passes[call].append(Pass(results, is_recorded=False))
        audit.is_due = call == 1
        self._audit = audit
        self._withdraw(audit, call)
        if not totals.is_finite:
            self._not_finite_step = self._step

    def _withdraw(self, audit: Audit, call: int) -> None:
        """Returns if the step cannot be undone."""
        if permission.all_can_roll_back(self.context) and (
            audit.repeats[call] or self._is_harmless(audit, call)
        ):
            audit.repeats[call] += 1
            raise StepRepeated
        self._is_given_up = True
        self._stop_recording()

    def _is_harmless(self, audit: Audit, call: int) -> bool:
        """Return whether the present pass may be computed again."""
        results = audit.passes[call][-1].results
        may_be_overflow = not audit.is_whole and all(math.isfinite(one.loss) for one in results)
        # If each shard is finite, their sum has overflowed.
        spoiled = sum(not one.is_finite for one in results) or len(results)
        if not permission.why_not_repeatable(
            self.context, overflowed_shards=spoiled * may_be_overflow
        ):
            return True
        # An audit that does not take place verifies no checkpoint.
        self._is_scheduled &= not audit.is_sampled
        return False

    def _prepare(self, audit: Audit, shards: Sequence[LocalBatch]) -> None:
        """Make the trials that come before the next pass at home, and watch that one."""
        context = self.context
        self._stop_recording()
        if audit.repeats:
            if self._effects is not None and not self._is_asked_for:
                self._effects.remove_new_hooks(context)
            self._agree()
        if not audit.has_compared_holders and self._has_trouble(audit):
            audit.has_compared_holders = True
            context.requests.compare_holders()  # a damaged weight would look like a host that errs in every pass
        backup = context.backups.plan(shards)
        if self._effects is not None and self._is_asked_for:
            backup.restore_variables = self._effects.keep_attributes(context)
        if audit.doubted is not None:
            doubted, audit.doubted = audit.doubted, None
            if self._comes_of_the_code(audit, shards, *doubted):
                self._end(findings.DEPENDS_ON_RANK)
        if audit.is_due and self._may_swap and (turns := self._places_elsewhere):
            trials = sum(one.is_trial for one in audit.passes[1])
            if results := trial(context, shards, turns[trials % len(turns)]):
                audit.passes[1].append(Pass(results, is_trial=True))
        audit.is_due = False
        self.recorder = Recorder(context)

    @cached_property
    def _places_elsewhere(self) -> list[list[int]]:
        """On the next node and on the one after it, as far as that is not at home."""
        turns = [places_in(self.context, turn) for turn in (1, 2)]
        return [one for one in turns if one != sorted(one)]

    def _comes_of_the_code(
        self, audit: Audit, shards: Sequence[LocalBatch], error: Error, sound: Hashable
    ) -> bool:
        """Whether an error that a rank has made each time follows its number, or goes away with a copy of the batch."""
        context, owner_of = self.context, self.context.dist.shards.owner_of
        at_home = list(range(context.dist.shards.count))
        nodes, shard = context.strategy.rank_context.layout.nodes, error.shard

        def distance(places: list[int]) -> tuple[bool, bool]:
            rank = owner_of(places[shard])
            return nodes[rank] != nodes[error.rank], rank != error.rank

        def is_sound(places: list[int]) -> bool | None:
            results = trial(context, shards, places)
            return self._value_of(results[shard]) == sound if results else None

        places = max([at_home, *self._places_elsewhere], key=distance)
        if owner_of(places[shard]) != error.rank and not context.strategy.teams:
            with context.dist.posing_as(error.rank, nodes[: error.rank].count(nodes[error.rank])):
                if not is_sound(places):
                    return True
        is_at_home = owner_of(shard) == error.rank
        return is_at_home and is_sound(at_home) is not False

    # --- decisions ---------------------------------------------------------------------------------------------

    def _decide(self, audit: Audit, call: int) -> None:
        """Withdraw the pass, or report what the passes have shown."""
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
        elif verdict.outcome is Outcome.IRREPRODUCIBLE:
            self._end(findings.IRREPRODUCIBLE)
        elif verdict.outcome is Outcome.DISPUTED:
            self._end(findings.DISPUTED)
        elif verdict.outcome is Outcome.SELECTIVE:
            self._end(findings.DEPENDS_ON_PROCESS)
        elif verdict.errors and not audit.has_reported:
            audit.has_reported = True
            self._report(audit, self._counted(audit, call), verdict)
        if not all(one.is_finite for one in audit.passes[call][-1].results):
            self._not_finite_step = self._step

    def _judge(self, audit: Audit, call: int) -> Verdict:
        passes = self._counted(audit, call)
        losses = {(r.shard, r.loss) for one in passes if one.is_recorded for r in one.results}

        def result(one: ShardResult, *, is_recorded: bool) -> Result:
            is_unknown = not is_recorded and one.is_finite and (one.shard, one.loss) in losses
            value = None if is_unknown and self._compares_bits else self._value_of(one)
            return Result(one.rank, self._units_of(one), value)

        told = [[result(r, is_recorded=one.is_recorded) for r in one.results] for one in passes]
        has_user_code = bool(self._spec.entrypoint) and arithmetic_flags.tells_code_from_host()
        return judge(told, audit.repeats[call], has_user_code=has_user_code and self._compares_bits)

    def _counted(self, audit: Audit, call: int) -> list[Pass]:
        """A trial may have shown why there must be none."""
        return [one for one in audit.passes[call] if self._may_swap or not one.is_trial]

    def _value_of(self, result: ShardResult) -> Hashable:
        if not result.is_finite:
            return NOT_FINITE
        return (result.loss, result.gradients) if self._compares_bits else FINITE

    def _has_trouble(self, audit: Audit) -> bool:
        """Whether the step was withdrawn for more than a second pass at home."""
        for call in audit.repeats:
            passes = audit.passes[call]
            if len(passes) > 1 or not passes[0].is_recorded:
                return True
        return False

    def _doubtful(self, audit: Audit, verdict: Verdict) -> Error | None:
        is_blaming = verdict.outcome in (Outcome.CONFIRMED, Outcome.PERSISTENT)
        if audit.has_doubted or not (is_blaming and self._spec.entrypoint and self._may_swap):
            return None
        return next((one for one in verdict.errors if not one.is_transient), None)

    def _report(self, audit: Audit, passes: Sequence[Pass], verdict: Verdict) -> None:
        context, is_persistent = self.context, verdict.outcome is Outcome.PERSISTENT
        is_finite = any(one.is_finite for one in verdict.errors)
        is_scaled = scales_loss(self._adapter, context.run.state)
        if not self._compares_bits and (is_finite or is_scaled):
            return  # where bits differ, so may an overflow
        if is_persistent and is_finite and not self._every:
            self._end(findings.DEPENDS_ON_RANK)  # nobody has asked for equal bits
            return
        ranks = {self._culprit(passes, verdict, one) for one in verdict.errors} - {None}
        units = {self._unit_of(rank) for rank in range(context.group.world_size)}
        standing = self._standing or Standing()
        is_blamed = may_blame({self._unit_of(rank) for rank in ranks if rank is not None}, units)
        named = sorted(rank for rank in ranks if rank is not None and is_blamed)
        fault = Fault(
            generation=context.group.generation,
            step=self._step,
            suspects=() if standing.have_ended else tuple(map(context.suspect, named)),
            is_finite=is_finite,
            passes=len({one.number for one in verdict.errors}),
            is_persistent=is_persistent,
            is_sampled=audit.is_sampled,
        )
        is_asked_for = bool(self._spec.health.audit_every_n_steps)
        finding = finding_of(fault, context.health, self._marked, is_asked_for=is_asked_for)
        self._marked.update(fault.suspects)
        # A collective spreads one host's error to all.
        self._unexplained += is_finite and not fault.suspects and not standing.exchanges
        # An acquittal comes first, since the log takes only one of a step's anomalies that are alike.
        if finding.ends_audits or self._unexplained >= findings.MAX_UNEXPLAINED:
            self._end(finding.ends_audits or findings.NOW_AND_THEN)
        if finding.anomaly is not None:
            context.report(finding.anomaly)

    def _culprit(self, passes: Sequence[Pass], verdict: Verdict, error: Error) -> int | None:
        """None: a team has computed it, and its members were not watched."""
        wrong = passes[error.number]
        if not wrong.is_recorded and not wrong.results[error.shard].stages:
            return None if self.context.strategy.teams else error.rank
        recorded = (one.results[error.shard] for one in passes if one.is_recorded)
        sound = next(one for one in recorded if self._value_of(one) == verdict.sound[error.shard])
        return wrong.results[error.shard].culprit(sound)

    def _end(self, why: str) -> None:
        """From now on only a step that is not finite is computed again, at home."""
        standing = self._standing or Standing()
        if self._every and not standing.have_ended:
            self._say(f"audits end for this run in step {self._step}: {why}. No host is blamed")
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

    def _agree(self) -> Standing:
        """A failure may have cut some ranks off from what others have seen."""
        if self._standing is None or (self._spec.entrypoint and not self._standing.have_ended):
            told = gather_short(self.context.group, self._own_standing(), Standing)
            self._standing = Standing(*map(any, zip(*told, strict=True)))
            if self._may_swap and self._shards_stay():
                self._standing = self._standing._replace(is_bound=True)
        return self._standing

    def _shards_stay(self) -> bool:
        reason = permission.why_shards_stay(self.context, is_asked_for=self._is_asked_for)
        if reason:
            permission.tell_shards_stay(self.context, reason)
        return bool(reason)

    def _own_standing(self) -> Standing:
        context = self.context
        control, is_own = context.run.control, has_own_step(self._adapter)
        has_drifted = control.may_have_drifted or not context.step_context.rounds_alike
        # Ranks that round alike then have other weights or values all the same.
        may_differ = (
            bool(context.strategy.rank_context.layout.holders)
            or is_own
            or not arithmetic_flags.aligns_replicas()
        )
        is_bound = (has_drifted and may_differ) or permission.keeps_shards_at_home(context)
        return Standing(control.audits_ended, context.dist.has_exchanged, is_bound)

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
        """A GPU fails by itself, and so may a process if there is nothing else to compare."""
        nodes = self.context.strategy.rank_context.layout.nodes
        return rank if self._spec.backend == "nccl" or len(set(nodes)) == 1 else nodes[rank]
