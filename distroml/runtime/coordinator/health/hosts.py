"""Rules that keep ranks off the hosts that health checks found faulty or slow. Pure.

A faulty host is barred unless that would stop the job (``eligibility``). A slow host is only avoided. No rank moves to
a slow host to gain speed, so ranks never move back and forth.
"""

from __future__ import annotations

from typing import Final

from distroml.model import Generation, Job, Member
from distroml.model.commands.health import ReadmitHost
from distroml.model.nodes.node import faulty_hosts
from distroml.runtime.coordinator.decisions import Decision, Turn
from distroml.runtime.coordinator.scheduling.node_survey import Survey
from distroml.runtime.coordinator.scheduling.pending_reason import named
from distroml.spec.health import audit_interval

MAX_AVOIDED: Final = 8
"""The most hosts that a job avoids; each costs another placement attempt."""


def marked_hosts(job: Job, survey: Survey, wall_s: float) -> tuple[str, ...]:
    """Return up to ``MAX_AVOIDED`` hosts that a job should avoid: faulty, then suspected, then slow ones.

    Within each group, the job's current hosts come first.
    """
    if not survey.marked:
        return ()
    own = {member.node for member in job.generation.members} if job.generation else set()
    doubtful = [
        name
        for name, failures in survey.marked.items()
        if failures.is_suspect_for(job.project, wall_s)
    ]
    groups = (survey.faulty_for(job), doubtful, survey.slow_for(job.project, wall_s))
    names = (name for group in groups for name in sorted(group, key=lambda host: host not in own))
    return tuple(dict.fromkeys(names))[:MAX_AVOIDED]


def readmissions(turn: Turn) -> list[Decision]:
    """Return decisions that readmit the hosts whose exclusions have expired."""
    now = turn.now.wall_s
    return [
        Decision(
            action=ReadmitHost(name=name, now=now), reason=f"node {name}: an exclusion has expired"
        )
        for name, failures in turn.survey.marked.items()
        if any(exclusion.has_expired(now) for exclusion in failures.exclusions)
    ]


def asked_to_move(job: Job) -> list[Member]:
    """Return the ranks that health checks have flagged to move to other nodes."""
    members = job.generation.members if job.generation and job.health.moving else ()
    return [member for member in members if member.rank in job.health.moving]


def no_better(turn: Turn, job: Job, going: list[Member]) -> frozenset[str]:
    """Return the nodes that the ranks in ``going`` must not move to: slow nodes and their current ones."""
    slow = turn.survey.slow_for(job.project, turn.now.wall_s)
    return frozenset(slow).union(member.node for member in going)


def audits_are_outdated(turn: Turn, job: Job, generation: Generation) -> bool:
    """Return whether a generation's audit frequency no longer matches its use of faulty hosts."""
    if generation.health is None or job.spec.script is not None:
        return False
    exposed = turn.survey.marked and faulty_hosts(turn.nodes, job, generation)
    return generation.health.audits_all != bool(exposed)


def remark_on_hosts(turn: Turn, job: Job, generation: Generation) -> str:
    """Return a ``; ...`` suffix for a generation's reason if it uses faulty hosts; otherwise empty."""
    faulty = faulty_hosts(turn.nodes, job, generation) if turn.survey.marked else []
    if not faulty:
        return ""
    audits = "so every step is recomputed" if audit_interval(job.spec) else "and recomputes nothing"
    nodes = f"node{'s'[: len(faulty) > 1]} {named(faulty)}"
    return f"; it uses the faulty {nodes} for lack of others, {audits}"
