"""Guarantee: incidents blame every node that flips bits, produces NaN or is slow, and no other node.

Workers record each injection before they perform it. A fault must be attributed if it was the only event in its
generation and hit enough steps for the relevant health check. Conversely, every incident about corruption or a slow
host needs a matching injection. A fault that stalls the node's processes also explains a slow host. No chaos job has a
loss spike.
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
"""The number of slow steps in one generation after which a host must be blamed."""
NO_VERDICTS = frozenset({FailureKind.SLOW_RANK, FailureKind.HEAVY_DATA})
"""Incident kinds that are ignored, because they blame no host and a busy machine can cause them."""
SLOWING = frozenset({"worker-stop", "agent-stop", "leader-stop", "sync-slow", "crash-loop"})
"""Fault kinds that stall or load the processes of a node."""


def check(history: History, limits: Limits) -> list[Violation]:
    """Find faults that no incident attributes to their node, and false alarms."""
    return [*_unnamed(history), *_false_alarms(history)]


def _unnamed(history: History) -> list[Violation]:
    damage = Damage(history)
    by_generation: dict[tuple[str, int], list[Harmed]] = defaultdict(list)
    began_in: dict[tuple[int, str], int] = {}
    for harm in of(history, Harmed):
        by_generation[harm.job_id, harm.generation].append(harm)
        began_in.setdefault((harm.fault, harm.job_id), harm.generation)
    violations = []
    for (job_id, generation), harms in by_generation.items():
        # The passes that time a slow host are not compared, so during a slowdown only damage to the state is certain to
        # be detected.
        if any(harm.hurts in OF_STATE for harm in harms):
            harms[:] = [harm for harm in harms if harm.hurts is not Hurts.SPEED]
        first, incidents = harms[0], damage.incidents[job_id]
        crashed = any(
            incident.generation == generation and incident.kind not in ANOMALIES
            for incident in incidents
        )
        if crashed or len({harm.fault for harm in harms}) > 1:
            continue
        if len({harm.step for harm in harms}) < _least_steps(first, damage.names.get(job_id, "")):
            continue
        if not any(
            _names(incident, first, began_in[first.fault, job_id]) for incident in incidents
        ):
            what = (
                f"node {first.node} harmed the {first.hurts} of job {job_id} in step {first.step} of generation "
                f"{generation}, and no incident names it"
            )
            violations.append(violation(NAME, what, [*incidents[-3:], first], job_id=job_id))
    return violations


def _names(incident: Incident, harm: Harmed, since_generation: int) -> bool:
    """Return whether the incident attributes this injection to its node.

    Slowness matches in any generation: it is reported once per run, and a rank that has moved is not tested again.
    """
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
    violations = []
    for incident in of(history, Incident):
        if incident.kind not in ANOMALIES - NO_VERDICTS:
            continue
        guilty = _guilty(history, incident)
        if incident.blamed and incident.blamed not in guilty:
            what = f"job {incident.job_id} blames node {incident.blamed}, which did nothing: {incident.reason}"
        elif not guilty:
            what = f"job {incident.job_id} has an incident without a cause: {incident.reason}"
        else:
            continue
        violations.append(violation(NAME, what, [incident], job_id=incident.job_id))
    return violations


def _guilty(history: History, incident: Incident) -> set[str]:
    """Return the nodes that may have caused the incident."""
    if incident.kind == FailureKind.SPIKE:
        return set()
    is_slow = incident.kind == FailureKind.SLOW_HOST
    nodes = {
        harm.node
        for harm in of(history, Harmed)
        if harm.job_id == incident.job_id
        and harm.generation <= incident.generation
        and (harm.hurts is Hurts.SPEED) == is_slow
    }
    slowing = (fault for fault in of(history, FaultBegan) if is_slow and fault.kind in SLOWING)
    return nodes.union(*(fault.nodes for fault in slowing))
