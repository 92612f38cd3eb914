"""Decides whether a generation of ``distroml-run`` waits for a silent host. Pure.

A host that is silent may only be cut off for a while, which its ranks' connections survive. Giving it up costs a
restart, so that is done only if the job can go on without it.
"""

from __future__ import annotations

from collections.abc import Sequence

from distroml.model import FailureKind, Job
from distroml.runtime.coordinator.decisions import Turn
from distroml.runtime.coordinator.lifecycle.failure_cause import Evidence
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.runtime.coordinator.scheduling.topology.whole_nodes import one_per_node_rank


def is_worth_waiting(turn: Turn, job: Job, evidence: Sequence[Evidence]) -> bool:
    """Return whether all signs of failure are silent hosts, which neither spares nor a smaller world can replace.

    The wait ends when a rank fails, as after the script's own timeout, or when another host joins.
    """
    if not turn.settings.whole_nodes or not all(_is_silence(turn, sign) for sign in evidence):
        return False
    is_counted = turn.settings.script_restarts is RestartPolicy.COUNTED
    if is_counted and job.restarts >= job.spec.max_restarts:
        return True
    resources = job.spec.resources
    usable = one_per_node_rank((host for host in turn.survey.hosts if not host.closed), ())
    slots = sorted((host.slots for host in usable), reverse=True)
    return sum(slots[: resources.nodes or len(slots)]) < resources.fewest


def _is_silence(turn: Turn, sign: Evidence) -> bool:
    node = turn.facts.nodes.get(sign.node)
    return sign.kind is FailureKind.NODE_LOST and node is not None and node.may_be_cut_off
