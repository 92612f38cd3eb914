"""Promise: a node that flips bits, gives NaN or is slow is named in an incident, and no other node is.

Judged against what the workers wrote down before each harm. A fault must be named if it is the only thing that happened to
its generation, and struck often enough for its check. Any incident for wrong bits or a slow host needs such a
harm, or for the latter a fault that holds up the node's processes. No job of chaos has a spike.
"""

from __future__ import annotations

from collections import defaultdict

from chaos.checkers.damage import OF_RESULTS, OF_STATE, Damage
from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import FaultBegan, Harmed, Incident, Violation
from chaos.specs import SAMPLED, SAMPLED_EVERY
from chaos.under_test.failpoints import Hurts
from distroml.model.jobs.incidents import ANOMALIES, HOST_FAULTS, FailureKind

NAME = "culprits"
SLOW_STEPS = 60
"""A host that is slow in so many steps of one generation must be named."""
NO_VERDICTS = frozenset({FailureKind.SLOW_RANK, FailureKind.HEAVY_DATA})
"""They blame no host, and a busy machine may cause them."""
SLOWING = frozenset({"worker-stop", "agent-stop", "leader-stop", "sync-slow", "crash-loop"})
"""Kinds that hold up or load the processes of a node."""


def check(history: History, limits: Limits) -> list[Violation]:
    """All faults that went unnamed, and all false alarms."""
    return [*_unnamed(history), *_false_alarms(history)]


def _unnamed(history: History) -> list[Violation]:
    damage = Damage(history)
    by_generation: dict[tuple[str, int], list[Harmed]] = defaultdict(list)
    began_in: dict[tuple[int, str], int] = {}
    for one in of(history, Harmed):
        by_generation[one.job_id, one.generation].append(one)
        began_in.setdefault((one.fault, one.job_id), one.generation)
    found = []
    for (job_id, generation), harms in by_generation.items():
        # The passes that time a slow host are not compared, so only a damaged state is sure to be found beside it.
        if any(one.hurts in OF_STATE for one in harms):
            harms[:] = [one for one in harms if one.hurts is not Hurts.SPEED]
        first, incidents = harms[0], damage.incidents[job_id]
        crashed = any(
            one.generation == generation and one.kind not in ANOMALIES for one in incidents
        )
        if crashed or len({one.fault for one in harms}) > 1:
            continue
        if len({one.step for one in harms}) < _least_steps(first, damage.names.get(job_id, "")):
            continue
        if not any(_names(one, first, began_in[first.fault, job_id]) for one in incidents):
            what = (
                f"node {first.node} harmed the {first.hurts} of job {job_id} in step {first.step} of generation "
                f"{generation}, and no incident names it"
            )
            found.append(violation(NAME, what, [*incidents[-3:], first], job_id=job_id))
    return found


def _names(incident: Incident, harm: Harmed, since_generation: int) -> bool:
    """Slowness is reported once in a run, and a rank that has moved is not tested again."""
    if incident.blamed != harm.node:
        return False
    if harm.hurts is Hurts.SPEED:
        return incident.kind == FailureKind.SLOW_HOST
    return incident.kind in HOST_FAULTS and incident.generation >= since_generation


def _least_steps(harm: Harmed, spec_name: str) -> int:
    if harm.hurts is Hurts.SPEED:
        return SLOW_STEPS
    is_sampled = spec_name == SAMPLED and harm.hurts in OF_RESULTS
    return 2 * SAMPLED_EVERY if is_sampled else 1


def _false_alarms(history: History) -> list[Violation]:
    found = []
    for one in of(history, Incident):
        if one.kind not in ANOMALIES - NO_VERDICTS:
            continue
        guilty = _guilty(history, one)
        if one.blamed and one.blamed not in guilty:
            what = f"job {one.job_id} blames node {one.blamed}, which did nothing: {one.reason}"
        elif not guilty:
            what = f"job {one.job_id} has an incident without a cause: {one.reason}"
        else:
            continue
        found.append(violation(NAME, what, [one], job_id=one.job_id))
    return found


def _guilty(history: History, incident: Incident) -> set[str]:
    """The nodes that may have caused it."""
    if incident.kind == FailureKind.SPIKE:
        return set()
    is_slow = incident.kind == FailureKind.SLOW_HOST
    nodes = {
        one.node
        for one in of(history, Harmed)
        if one.job_id == incident.job_id
        and one.generation <= incident.generation
        and (one.hurts is Hurts.SPEED) == is_slow
    }
    slowing = (one for one in of(history, FaultBegan) if is_slow and one.kind in SLOWING)
    return nodes.union(*(one.nodes for one in slowing))
