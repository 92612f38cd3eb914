"""Reports differences between holders, and records them in the run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from distroml.common.decoders import decode_msgpack
from distroml.model.jobs.health import Anomaly, Remedy, Suspect
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.holders.evidence import (
    Evidence,
    follows_the_rank,
    is_reproduced,
)
from distroml.runtime.training.health.holders.record import HolderRecord, Scope
from distroml.runtime.training.recovery.transfer import gather_values

_CONSEQUENCES = {
    Scope.STATE: "Holders no longer compare, and the job fails after its last step if their states still differ: "
    "train_step must make the same update on all workers",
    Scope.TRACE: "Holders now compare only between steps",
    Scope.ALIGNMENT: "Such differences are aligned from now on",
}


class Verdicts:
    """Decides on rollbacks and blame for differences during one generation. All ranks make the same calls.

    Attributes:
        replay: the evidence of the rollback whose steps are being recomputed.
        wrong: the holders that the replay has contradicted, or None until it reaches the step of the evidence.
    """

    def __init__(self, context: CheckContext) -> None:
        self._context = context
        self.replay: Evidence | None = None
        self.wrong: tuple[Suspect, ...] | None = None
        self._rollback_generation = 0

    @property
    def record(self) -> HolderRecord:
        return self._context.run.control.holders

    @record.setter
    def record(self, record: HolderRecord) -> None:
        self._context.run.control.holders = record

    def begin(self) -> None:
        """Load the findings of earlier generations. This needs an exchange only if there are any."""
        context, health = self._context, self._context.health
        rollbacks = [
            rollback for rollback in health.rollbacks if rollback.kind is FailureKind.CORRUPT_STATE
        ]
        if rollbacks or health.audits_all:
            records = gather_values(context.group, self.record, HolderRecord)
            self.record = max(records, key=lambda record: record.age)
        if not rollbacks or rollbacks[-1].generation <= self.record.settled:
            return
        self._rollback_generation = rollbacks[-1].generation
        try:
            evidence = decode_msgpack(rollbacks[-1].evidence, type=Evidence)
        except msgspec.DecodeError:  # written by another version
            self._settle()
            return
        self.record, self.replay = evidence.record, evidence
        if rollbacks[-1] is not health.rollbacks[-1] or evidence.step < context.run.state.step:
            self._settle()

    def conclude(self) -> None:
        """Finish a replay that did not reproduce the difference, and blame the holders that it contradicts."""
        evidence, wrong = self.replay, self.wrong
        self._settle()
        if evidence is None or wrong is None or evidence.outvoted:
            return
        description = f"the difference in {evidence.what} at step {evidence.step}"
        if not wrong:
            undecided = "whose copy was corrupt is undecided"
            self._report(
                evidence.step, f"{description} has not come again in the replay; {undecided}"
            )
            return
        self._blame(evidence.step, wrong, f"the replay shows that {description} was the fault of")

    def on_difference(self, evidence: Evidence, trusted_step: int) -> None:
        """Roll the run back because of a difference, unless the job's own code has caused it.

        Raises:
            CollectiveBroken: the run rolls back.
        """
        is_deterministic = self._context.strategy.spec.resources.deterministic_kernels
        if self.replay and is_reproduced(self.replay, evidence, is_deterministic=is_deterministic):
            self._leave_to_the_code(evidence, "the replay has made the same difference")
        elif follows_the_rank(self.record, evidence.outvoted):
            self._leave_to_the_code(
                evidence, "the difference has followed its rank to another host"
            )
        else:
            self.conclude()
            self._roll_back(evidence, trusted_step)

    def on_repair(self, step: int, what: str, culprits: Sequence[Suspect]) -> None:
        self.record = self.record.with_difference(step)
        repaired = f"holders differed in {what} at step {step}, and a sound copy has replaced"
        if culprits:
            self._blame(step, culprits, f"before any update {repaired} that of")
        else:
            self._report(step, f"before any update {repaired} theirs")

    def stop_tracing(self) -> None:
        """Stop tracing without a replay, because the code deliberately computes with different weights."""
        self.record = replace(self.record, own=(*self.record.own, Scope.TRACE))
        if self._context.dist.rank == 0:
            say(
                "the workers compute with different weights in each step, so holders compare only between steps"
            )

    def _settle(self) -> None:
        settled = max(self.record.settled, self._rollback_generation)
        self.record, self.replay, self.wrong = replace(self.record, settled=settled), None, None

    def _leave_to_the_code(self, evidence: Evidence, why: str) -> None:
        self._settle()
        self.record = replace(self.record, own=(*self.record.own, evidence.scope), culprits=())
        self._report(
            evidence.step,
            f"holders differ in {evidence.what} at step {evidence.step}, and {why}: it is the code's own, and no host "
            f"is at fault. {_CONSEQUENCES[evidence.scope]}",
            acquits=True,
        )

    def _roll_back(self, evidence: Evidence, trusted_step: int) -> NoReturn:
        context, suspects, step = self._context, evidence.outvoted, evidence.step
        self.record = self.record.with_difference(step).blaming(suspects)
        is_faulty = self._are_faulty(suspects)
        if suspects:
            again = ", and not for the first time" * is_faulty
            reason = f"the other holders outvote {_named(suspects)} on {evidence.what} at step {step}{again}"
        else:
            sides = evidence.clues[0].sides if evidence.clues else ()
            sides = sides or (evidence.onset.sides if evidence.onset else ())
            who = _named([side.holders[0] for side in sides]) or "holders"
            reason = f"{who} differ in {evidence.what} at step {step}, and there is no majority"
        context.report(
            Anomaly(
                kind=FailureKind.CORRUPT_STATE,
                generation=context.group.generation,
                step=step,
                reason=reason,
                suspects=suspects,
                is_faulty=is_faulty,
                remedy=Remedy.ROLL_BACK,
                trusted_step=trusted_step,
                evidence=msgspec.msgpack.encode(replace(evidence, record=self.record)),
            )
        )
        raise AssertionError("a rollback ends the generation")

    def _blame(self, step: int, culprits: Sequence[Suspect], reason: str) -> None:
        """Record and report ``culprits`` without a rollback.

        They may belong to an earlier generation, so the report names current ranks on the same nodes.
        """
        nodes = self._context.strategy.rank_context.layout.nodes
        self.record = self.record.blaming(culprits)
        ranks = [
            suspect.rank
            if nodes[suspect.rank : suspect.rank + 1] == (suspect.node,)
            else nodes.index(suspect.node)
            for suspect in culprits
            if suspect.node in nodes
        ]
        suspects = tuple(map(self._context.suspect, ranks))
        self._report(step, f"{reason} {_named(culprits)}", suspects)

    def _are_faulty(self, suspects: Sequence[Suspect]) -> bool:
        return bool(suspects) and self.record.faulty_nodes.issuperset(
            suspect.node for suspect in suspects
        )

    def _report(
        self, step: int, reason: str, suspects: tuple[Suspect, ...] = (), *, acquits: bool = False
    ) -> None:
        context, is_faulty = self._context, self._are_faulty(suspects)
        moves = is_faulty and not context.health.audits_all
        context.report(
            Anomaly(
                kind=FailureKind.CORRUPT_STATE,
                generation=context.group.generation,
                step=step,
                reason=reason + ", and not for the first time" * is_faulty,
                suspects=suspects,
                is_faulty=is_faulty,
                acquits=acquits,
                remedy=Remedy.MOVE if moves else Remedy.NONE,
            )
        )


def _named(suspects: Sequence[Suspect]) -> str:
    return " and ".join(map(str, suspects))
