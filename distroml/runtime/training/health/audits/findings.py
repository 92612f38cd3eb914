"""Chooses the response to a failed audit: a report, a faulty host, a rollback, or the end of audits."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from distroml.model.jobs.health import Anomaly, Remedy, RunHealth, Suspect
from distroml.model.jobs.incidents import FailureKind

PERSISTENT: Final = b"persistent"
"""The ``Anomaly.evidence`` of a miscalculation that occurred in every pass."""
MAX_BLAMED_NODES: Final = 2
NEAR_STEPS: Final = 5000
"""The window in which ``MAX_BLAMED_NODES`` other blamed nodes point to nondeterministic code instead."""
MAX_UNEXPLAINED: Final = 3
"""The number of steps per generation with errors on most hosts at which the code counts as not reproducible."""
MAX_NAMED: Final = 4

IRREPRODUCIBLE: Final = "the same rank gets other bits each time, so the code is not reproducible"
DEPENDS_ON_RANK: Final = (
    "the result depends on the rank that computes it, as with dist.rank in place of dist.shard"
)
OTHER_DRAWS: Final = "the result depends on the rank that computes it, because some ranks draw more random numbers than others"
REPEATABLE: Final = (
    "a rank gets the same other bits in every pass, so the result may depend on the rank that computes it. If the code "
    "does the same on all ranks, set health.audit_every_n_steps to have such a host set aside"
)
DISPUTED: Final = "ranks repeat results that differ, and no third node decides; the code may depend on its rank or process"
DEPENDS_ON_PROCESS: Final = "ranks repeat other bits for some shards only, so the result may depend on what a process has kept, such as a cache"
NOW_AND_THEN: Final = "too many hosts have had other bits, so the code is not always reproducible"
STAYS: Final = "the same host errs in every pass again, and the job has no other"


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A summary of the wrong results that the audit of one step has found."""

    generation: int
    step: int
    suspects: tuple[Suspect, ...]
    """The ranks to blame, or none if the errors point to no particular host."""
    is_finite: bool
    """Whether any of the wrong results was finite."""
    passes: int
    """The number of passes with a wrong result."""
    is_persistent: bool = False
    """Whether no local pass was correct."""
    is_sampled: bool = False
    """Whether sampling found the fault, so that earlier ones were probably missed."""


@dataclass(frozen=True)
class Finding:
    anomaly: Anomaly | None = None
    ends_audits: str = ""
    """The reason to stop bitwise comparisons in this run, or an empty string."""


def finding_of(
    fault: Fault, health: RunHealth, marked: Collection[Suspect] = (), *, is_asked_for: bool = False
) -> Finding:
    """Return the anomaly to report for ``fault``, and whether audits should end.

    Args:
        marked: the suspects that have already miscalculated in this generation.
        is_asked_for: whether the job has requested audits, and so prefers failing to an update that is known to be
            wrong.
    """
    if fault.is_persistent:
        return _of_persistent(fault, health, is_asked_for=is_asked_for)
    if not fault.suspects:
        return Finding(
            _anomaly(fault, "Training goes on with a confirmed result, and no host is blamed")
        )
    if fault.is_sampled and fault.is_finite:
        if len(_blamed_nearby(fault, health)) >= MAX_BLAMED_NODES:
            return Finding(ends_audits=NOW_AND_THEN)
        then = "It has probably erred in steps that were not recomputed, so the run returns to its last verified state"
        return Finding(_anomaly(fault, then, Remedy.ROLL_BACK, is_faulty=True))
    if fault.passes == 1 and not any(suspect in marked for suspect in fault.suspects):
        return Finding(_anomaly(fault, "Training goes on with the confirmed result"))
    remedy = Remedy.NONE if health.audits_all else Remedy.MOVE
    then = "It has erred repeatedly. Training goes on with the confirmed result"
    return Finding(_anomaly(fault, then, remedy, is_faulty=True))


def acquittal(
    why: str, health: RunHealth, marked: Collection[Suspect], *, generation: int, step: int
) -> Anomaly | None:
    """Return the anomaly that clears the hosts which audits have blamed, if they end because the code is the cause."""
    kinds = FailureKind.MISCALCULATION, FailureKind.NOT_FINITE
    has_blamed = (
        marked or health.audits_all or any(rollback.kind in kinds for rollback in health.rollbacks)
    )
    if not has_blamed or why in (STAYS, DISPUTED, REPEATABLE):
        return None
    return Anomaly(
        kind=FailureKind.MISCALCULATION,
        generation=generation,
        step=step,
        reason=f"the hosts that this run's recomputation checks have blamed are cleared: {why}",
        acquits=True,
    )


def _of_persistent(fault: Fault, health: RunHealth, *, is_asked_for: bool) -> Finding:
    """Return the finding for an error that occurred in every pass.

    The code may depend on a rank number that it stored in ``set_up``. That shows once the same rank fails on another
    host.
    """
    ranks = {suspect.rank for suspect in fault.suspects}
    before = {
        suspect
        for rollback in health.rollbacks
        if rollback.evidence == PERSISTENT
        for suspect in rollback.suspects
    }
    again = {suspect for suspect in before if suspect.rank in ranks}
    if not fault.suspects or not {suspect.node for suspect in again} <= {
        suspect.node for suspect in fault.suspects
    }:
        return Finding(ends_audits=DEPENDS_ON_RANK)
    if not again:
        then = "It errs in every pass, so the run goes back, and continues without it"
        return Finding(_anomaly(fault, then, Remedy.ROLL_BACK, is_faulty=True))
    if is_asked_for:
        then = "It errs in every pass again, and the job has no other host. Add a node, or lower resources.min_workers"
        return Finding(_anomaly(fault, then, Remedy.STOP, is_faulty=True))
    then = "It errs in every pass again, and the job has no other host, so training goes on with a result that is NOT confirmed"
    return Finding(_anomaly(fault, then, is_faulty=True), STAYS)


def _blamed_nearby(fault: Fault, health: RunHealth) -> set[str]:
    earlier = (
        rollback for rollback in health.rollbacks if rollback.kind is FailureKind.MISCALCULATION
    )
    near = (rollback for rollback in earlier if abs(rollback.step - fault.step) <= NEAR_STEPS)
    return {suspect.node for rollback in near for suspect in rollback.suspects} - {
        suspect.node for suspect in fault.suspects
    }


def _anomaly(
    fault: Fault, then: str, remedy: Remedy = Remedy.NONE, *, is_faulty: bool = False
) -> Anomaly:
    named = [str(suspect) for suspect in fault.suspects[:MAX_NAMED]]
    who = " and ".join(named + ["others"] * (len(fault.suspects) > MAX_NAMED)) or "a pass"
    what = "other bits than" if fault.is_finite else "NaN or infinity, unlike"
    return Anomaly(
        kind=FailureKind.MISCALCULATION if fault.is_finite else FailureKind.NOT_FINITE,
        generation=fault.generation,
        step=fault.step,
        reason=f"in step {fault.step}, {who} got {what} the other passes over the same samples. {then}",
        suspects=fault.suspects,
        is_faulty=is_faulty,
        remedy=remedy,
        trusted_step=fault.step - 1,
        evidence=PERSISTENT if fault.is_persistent else b"",
    )
