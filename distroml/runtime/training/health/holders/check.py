"""The health check that compares the copies of the state across the ranks that hold them.

A corrupt weight has already affected every rank's gradients, so a difference rolls the run back. If differences recur,
the ranks become **watchful** and also compare before each update. The other holders then stay valid, and can repair the
corrupt copy in place.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence, Set

from torch import Tensor

from distroml.model.layout.pieces import COMMON
from distroml.runtime.checkpoint.format.manifest import (
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
)
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.failures import guarded
from distroml.runtime.training.health.fingerprint import on_host, queued
from distroml.runtime.training.health.holders.evidence import ComparisonPoint, Evidence, outvoted
from distroml.runtime.training.health.holders.exchange import (
    BALANCE_MODULUS,
    Compared,
    Holders,
    Named,
)
from distroml.runtime.training.health.holders.inquiry import Inquiry, Jump, what_differs
from distroml.runtime.training.health.holders.pace import (
    TIMED_STEPS,
    CheckIntervals,
    Timing,
    next_compared,
    pace_of,
)
from distroml.runtime.training.health.holders.record import Scope
from distroml.runtime.training.health.holders.trace import Traced, Tracer, entry_name, step_of
from distroml.runtime.training.health.holders.verdicts import Verdicts
from distroml.runtime.training.loop.finiteness import trained_names
from distroml.runtime.training.recovery import late_buffers
from distroml.runtime.training.recovery.drift.alignment import Shipment
from distroml.runtime.training.recovery.holdings import Held, held_in
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.notes import ShardNote, StepTotals
from distroml.runtime.training.step.observer import StepRepeated

WATCHFUL_STEPS = 200
"""The number of steps for which ranks also compare before every update, after each difference but a run's first."""
MAX_REPAIRS = 8
"""The most repairs within one step."""
FIRST_COMPARED_STEP = 2
"""The number of steps between copying a survivor's state and the first comparison.

It is small, but not so small that the comparison delays the recovery.
"""
LEAST_OWN_STEPS = 4
"""The fewest steps after which a difference in weights that vanishes between steps counts as deliberate.

Weight noise causes such differences.
"""


def can_compare(context: CheckContext) -> bool:
    """Return whether the job has several ranks and allows comparing their states.

    Jobs of the first arithmetic version do not, because they leave drifted copies unaligned.
    """
    is_off = context.strategy.spec.health.compare_every_n_steps == 0
    return context.group.world_size > 1 and not is_off and arithmetic_flags.aligns_replicas()


@guarded("comparisons")
class HoldersCompare(Check):
    """Detects corrupt state by comparing fingerprints between ranks, and repairs it or rolls back."""

    repeats_steps = False

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        roundings = [platform.rounding for platform in context.platforms]
        self._is_mixed = len(set(roundings)) > 1
        self._holders = Holders(context.group, context.strategy.rank_context.layout, roundings)
        self._inquiry, self._verdicts, self._tracer = Inquiry(context), Verdicts(context), Tracer()
        self._asked = context.strategy.spec.health.compare_every_n_steps
        self._pace = CheckIntervals(self._asked or TIMED_STEPS)
        self._began_step = self._agreed_step = self._compared_step = self._step
        self._timed: tuple[int, int] | None = None
        """The step and time from which steps are timed."""
        self._guarded_step: int | None = None
        """The latest step whose update used gradients that are known to be valid."""
        self._agreed: Named = {}
        self._watched: list[Held] = []
        """While watchful, the weights and optimizer state that holders agreed on before this step."""
        self._repairs = 0
        self._at_onset: int | Tensor | None = None
        self._jumps: list[Jump] = []
        self._has_begun = self._has_aligned = self._is_guarding = False
        self._idle_until = 0
        """The first step at which anything can be due. Checking in each step would use half a short step's budget."""
        self._is_unbalanced = False
        """Whether the checksums exchanged in a step have shown that ranks computed with different weights."""
        self._balance = 0
        """The weight checksum that is sent with the next step's losses; see ``Holders.balance``."""
        context.requests.compare_holders = self.compare_now

    @property
    def _step(self) -> int:
        return self.context.run.state.step

    @property
    def _is_on(self) -> bool:
        return self._verdicts.record.compares(Scope.STATE)

    @property
    def _is_watchful(self) -> bool:
        record = self._verdicts.record
        keep_coming = record.differences > 1 and self._step < record.last_step + WATCHFUL_STEPS
        return keep_coming or self.context.health.audits_all

    # --- when to compare ---------------------------------------------------------------------------------------

    def begin(self) -> None:
        self._verdicts.begin()
        self._has_begun = True
        self._forget_steps_after(self._step)
        if self._is_on and (disputed := self.context.handover.disputed):
            ranks = " and ".join(map(str, disputed[0][:2]))
            what = f"a piece of the state that ranks {ranks} have brought along"
            self._judge(
                Evidence(
                    step=self._step, moment=ComparisonPoint.LATER, scope=Scope.STATE, what=what
                )
            )
        if self._has_aligned:
            self.after_alignment()
        self._follow_weights()
        replay = self._verdicts.replay
        if self._is_watchful or (replay and replay.step == self._step):
            self.compare_now()

    def wants_meeting(self, step: int) -> bool:
        if not self._is_on:
            return False
        if self._is_watchful:
            return True
        if (replay := self._verdicts.replay) is not None:
            return step >= replay.step
        if self._inquiry.copied and step >= self._began_step + FIRST_COMPARED_STEP:
            return True
        if self._is_unbalanced and step >= self._began_step + LEAST_OWN_STEPS:
            return True
        if self._asked:
            return step // self._asked > self._compared_step // self._asked
        return step >= self._paced_step

    @property
    def _paced_step(self) -> int:
        saving = self.context.strategy.spec.checkpointing
        saves_every = saving.every_n_steps if saving.enabled else None
        return next_compared(self._compared_step, self._pace.compare_every, saves_every)

    def between_steps(self) -> None:
        step, self._repairs = self._step, 0
        if self._timed is None:
            self._timed = step, time.perf_counter_ns()
        if step < self._idle_until and not self._is_unbalanced:
            return
        if self.wants_meeting(step):
            self._compare(ComparisonPoint.AFTER_STEP)

    def before_handing_on(self) -> None:
        self._compare(ComparisonPoint.HANDING_ON)

    def compare_now(self) -> None:
        """Compare the state immediately, as for ``Requests.compare_holders``."""
        self._compare(ComparisonPoint.LATER)

    def fingerprints(self) -> Mapping[str, int]:
        """Return the fingerprints of the model, optimizer and strategy tensors that were verified at this step.

        Other tensors are excluded, because an adapter may derive them again for each serialization.
        """
        agreed = self._agreed if self._agreed_step == self._step else {}
        return {
            name: value
            for named in agreed.values()
            for name, value in named.items()
            if name.startswith((MODEL_PREFIX, OPTIMIZER_PREFIX, STRATEGY_PREFIX))
        }

    def close(self) -> None:
        self._forget_steps_after(self._step)
        # Break the cycle, to free the gradient buckets.
        self.context.requests.compare_holders = lambda: None

    # --- between steps -----------------------------------------------------------------------------------------

    def _compare(self, moment: ComparisonPoint) -> None:
        self._agreed, self._watched, self._is_guarding = {}, [], False
        if not self._is_on or not (self._holders or self._verdicts.replay):
            self._note_agreement(moment, [], {})
            return
        compared, held, named = self._read_and_compare()
        verdicts, step = self._verdicts, self._step
        if verdicts.replay and verdicts.replay.step == step and verdicts.wrong is None:
            traced = None if self._at_onset is None else self._on_host([self._at_onset])[0]
            verdicts.wrong = self._inquiry.wrong_in(verdicts.replay, held, traced)
        if compared.state and self._is_unspoiled(compared) and self._repair(compared, held):
            compared, held, named = self._read_and_compare()
        if compared.trace and not compared.state and self._is_meant(compared):
            verdicts.stop_tracing()
        elif compared.state or compared.trace:
            self._judge(self._evidence(compared, held, moment))
        self._note_agreement(moment, held, named)
        self._choose_pace(compared.timings)
        is_paced = not (self._asked or self._is_watchful or verdicts.replay)
        self._idle_until = self._paced_step if is_paced else 0

    def _read_and_compare(self) -> tuple[Compared, list[Held], Named]:
        strategy, state = self.context.strategy, self.context.run.state
        strategy.before_saving(state)
        began_ns = time.perf_counter_ns()
        held = list(held_in({COMMON: strategy.serialize_state(state), **strategy.give(state)}))
        shared = [entry for entry in held if entry.piece in self._holders.pieces]
        late = late_buffers.names_in(state)
        shared = [entry for entry in shared if entry.name not in late]
        if self._is_mixed:  # other tensors may derive from ranks that round differently
            shared = self._weights_and_slots(shared)
        named, trace = self._fingerprints(shared, self.context.run.trace)
        first_step, first_ns = self._timed or (self._step, began_ns)
        timing = Timing(
            step_ns=(began_ns - first_ns) // max(1, self._step - first_step),
            trace_ns=self._tracer.cost_ns,
            reading_ns=time.perf_counter_ns() - began_ns,
            exchange_ns=self._holders.exchange_ns,
        )
        return self._holders.compare(named, trace, timing), held, named

    def _fingerprints(self, held: Sequence[Held], traced: Traced) -> tuple[Named, Named]:
        entries = [value for by_name in traced.values() for value in by_name.values()]
        values = iter(self._on_host([*entries, *queued([entry.tensor for entry in held])]))
        trace = {
            piece: {name: next(values) for name in by_name} for piece, by_name in traced.items()
        }
        named: dict[int, dict[str, int]] = {}
        for entry in held:
            named.setdefault(entry.piece, {})[entry.name] = next(values)
        return named, trace

    def _on_host(self, values: Sequence[int | Tensor]) -> list[int]:
        return on_host(values, self.context.group.wait_for)

    def _weights_and_slots(self, held: Sequence[Held]) -> list[Held]:
        weights = trained_names(self.context.run.state, frozen_too=True)
        return [
            entry
            for entry in held
            if entry.whole_name in weights or entry.name.startswith(OPTIMIZER_PREFIX)
        ]

    def _is_meant(self, compared: Compared) -> bool:
        """Return whether the ranks' weights differed in every step of this generation, often enough to be deliberate."""
        steps = {step_of(difference.name) for difference in compared.trace}
        in_all = steps.issuperset(range(self._began_step + 1, self._step + 1))
        return in_all and len(steps) >= LEAST_OWN_STEPS

    def _note_agreement(self, moment: ComparisonPoint, held: Sequence[Held], named: Named) -> None:
        self._conclude_replay(moment)
        self._agreed_step = self._compared_step = self._step
        self._inquiry.copied = frozenset()
        self.context.run.trace.clear()
        self._balance, self._is_unbalanced = 0, False
        self._follow_weights()
        if self._is_on:
            self._agreed = named
        if self._is_on and self._is_watchful and self.context.strategy.repeats_steps:
            self._watched, self._is_guarding = self._weights_and_slots(held), True
            self._guarded_step = self._step

    def _conclude_replay(self, moment: ComparisonPoint) -> None:
        """Finish the replay after a rollback, once it has passed the point at which the difference was found."""
        if (replay := self._verdicts.replay) is not None:
            is_there = (self._step, moment) == (replay.step, replay.moment)
            if self._step > replay.step or (is_there and moment is not ComparisonPoint.LATER):
                self._verdicts.conclude()

    def _choose_pace(self, timings: Sequence[Timing]) -> None:
        if self._timed is not None and self._step - self._timed[0] >= TIMED_STEPS - 1:
            knobs = self.context.strategy.spec.distributed
            runs_ahead = knobs.kind == "parameter_server" and knobs.max_staleness > 0
            self._pace = pace_of(timings, self._asked, lost_steps=int(runs_ahead))
            self._timed = self._step, time.perf_counter_ns()

    def _evidence(
        self, compared: Compared, held: Sequence[Held], moment: ComparisonPoint
    ) -> Evidence:
        tensors = {(entry.piece, entry.name): entry.tensor for entry in held}
        return self._inquiry.evidence(compared, tensors, moment, self._pace.trace_every)

    def _judge(self, evidence: Evidence) -> None:
        self._idle_until = 0
        self.context.run.trace.clear()
        self._verdicts.on_difference(evidence, self._agreed_step)
        self._follow_weights()

    # --- within steps ------------------------------------------------------------------------------------------

    def annotate(self, notes: Sequence[ShardNote]) -> None:
        notes[0].balance = self._balance

    def before_update(self, totals: StepTotals) -> None:
        run, dist, replay = self.context.run, self.context.dist, self._verdicts.replay
        step, self._balance = run.state.step + 1, 0
        self._is_unbalanced |= totals.balance % BALANCE_MODULUS != 0
        if self._is_guarding and self._guard(step):
            return
        if replay or not step % self._pace.trace_every:
            by_piece, name = self._tracer.take(), entry_name(self.context.group.generation, step)
            onset = replay and replay.onset
            if onset and onset.step == step:
                self._at_onset = by_piece.get(onset.piece)
            for piece, value in by_piece.items():
                run.trace.setdefault(piece, {})[name] = value
            if dist.device == CPU:  # a GPU would have to be synchronized
                self._balance = self._holders.balance(by_piece)

    def _follow_weights(self) -> None:
        strategy, weights = self.context.strategy, dict[int, Sequence[Tensor]]()
        if self._verdicts.record.compares(Scope.TRACE):
            weights.update(strategy.weights(self.context.run.state))
        # Each rank gathers from other holders.
        if self._is_mixed and strategy.rank_context.layout.holders:
            weights.pop(COMMON, None)
        self._tracer.follow(
            {at: tensors for at, tensors in weights.items() if at in self._holders.pieces}
        )

    def _forget_steps_after(self, step: int) -> None:
        for entries in self.context.run.trace.values():
            for name in [entry for entry in entries if step_of(entry) > step]:
                del entries[name]

    def _guard(self, step: int) -> bool:
        """Compare the ranks' copies of the state before the update, and return whether they were verified.

        Raises:
            StepRepeated: a corrupt copy has been repaired, so the step must run again.
        """
        self._guarded_step = None
        if self.context.attempt.has_changed_weights:
            return False
        name, replay = entry_name(self.context.group.generation, step), self._verdicts.replay
        by_piece = self._tracer.take()
        held = [entry for entry in self._watched if entry.piece in self._holders.pieces]
        named, trace = self._fingerprints(
            held, {at: {name: value} for at, value in by_piece.items()}
        )
        compared = self._holders.compare(named, trace, Timing(0, 0, 0, 0))
        if compared.state or compared.trace:
            changed = {
                (at, n)
                for at, by_name in named.items()
                for n in by_name
                if by_name[n] != self._agreed[at][n]
            }
            if self._repair(compared, held, changed):
                self._guarded_step = step - 1
                raise StepRepeated
            self._judge(self._evidence(compared, held, ComparisonPoint.LATER))
            self._is_guarding = False
            return False
        if replay and replay.onset and replay.onset.step == step:
            self._at_onset = by_piece.get(replay.onset.piece)
        self._guarded_step = step
        return True

    def _is_unspoiled(self, compared: Compared) -> bool:
        """Return whether all updates since the last agreement used valid gradients."""
        return self._is_watchful and self._guarded_step == self._step and not compared.trace

    def _repair(
        self, compared: Compared, held: Sequence[Held], changed: Set[tuple[int, str]] = frozenset()
    ) -> bool:
        self._repairs += 1
        if self._repairs > MAX_REPAIRS:
            return False
        tensors = {(entry.piece, entry.name): entry.tensor for entry in held}
        faulty = self._verdicts.record.faulty_nodes
        culprits = self._inquiry.repair(compared.state, tensors, changed, faulty)
        if culprits is None:
            return False
        self.context.strategy.mark_stale()
        suspects = self._inquiry.suspects(culprits or outvoted(compared.trace, frozenset()))
        self._verdicts.on_repair(self._step, what_differs(compared), suspects)
        return True

    # --- alignments --------------------------------------------------------------------------------------------

    def before_alignment(self) -> None:
        self._compare(ComparisonPoint.BEFORE_ALIGNMENT)

    def on_replacing(self, shipment: Shipment, own: Held, theirs: Tensor) -> None:
        is_trained = own.name.startswith((MODEL_PREFIX, OPTIMIZER_PREFIX))
        if is_trained and (jump := self._inquiry.jump_in(shipment, own, theirs)):
            self._jumps.append(jump)

    def after_alignment(self) -> None:
        self._has_aligned, self._agreed, self._is_guarding = True, {}, False
        if not self._has_begun:
            return
        jumps, self._jumps = self._jumps, []
        is_on = self._verdicts.record.compares(Scope.ALIGNMENT)
        if is_on and (evidence := self._inquiry.evidence_of(jumps)):
            self._judge(evidence)
        self._conclude_replay(ComparisonPoint.IN_ALIGNMENT)
        self._follow_weights()
