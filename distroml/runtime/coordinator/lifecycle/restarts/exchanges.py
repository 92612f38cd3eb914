"""The choice of the host in whose place a spare is tried after a hang or a network error. Pure.

Nothing proves such a host broken, so it only becomes the spare. The incidents tell which hosts have had their turn, and a
new leader therefore goes on with the next.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from distroml.model import BLAMELESS, Cause, FailureKind, Incident, Job
from distroml.model.jobs.evidence.causes import CAUSES, CauseCode, Prospect
from distroml.model.jobs.evidence.stacks import Holdup, HoldupKind
from distroml.model.levels import Feature
from distroml.runtime.coordinator.decisions import Failed, RunView, Turn
from distroml.runtime.coordinator.scheduling.eligibility import barred_for

MAX_EXCHANGES: Final = 32
"""The most exchanges without progress. A job keeps twice as many incidents."""


def exchangeable(turn: Turn, run: RunView) -> tuple[str, ...]:
    """Return the hosts of a generation whose ranks a spare host could take, in the order of their ranks."""
    if not turn.settings.whole_nodes or turn.level < Feature.SPARES_IN_TURN:
        return ()
    nodes = Counter(member.node for member in run.generation.members)
    taken = barred_for(run.job, turn.survey).nodes.union(nodes)
    sizes = {host.slots for host in turn.survey.hosts if not (host.closed or host.node in taken)}
    return tuple(node for node, count in nodes.items() if count in sizes)


def with_exchange(failed: Failed) -> Failed:
    """Return the facts with the host that a spare is to replace, if any, as ``Cause.exchanged``."""
    return replace(failed, cause=replace(failed.cause, exchanged=_to_exchange(failed)))


def left_by(job: Job) -> tuple[str, ...]:
    """Return the hosts that spares have replaced and that have no ranks again, and before them the one that is next."""
    in_use = {member.node for member in job.generation.members} if job.generation else set()
    nodes = [incident.cause.exchanged for incident in reversed(job.incidents)]
    left = [*nodes[:1], *(node for node in nodes if node not in in_use)]
    return tuple(dict.fromkeys(filter(None, left)))


def since_progress(failed: Failed) -> list[Incident]:
    """Return the hangs and network errors in a row before this failure, after which no generation came any further."""
    if failed.has_progressed:
        return []
    job = failed.job
    furthest = (past.number for past in job.incidents if past.highest_step >= job.highest_step)
    first = next(furthest, 0)
    return [past for past in _in_a_row(job) if past.number >= first]


def _to_exchange(failed: Failed) -> str:
    cause, hosts = failed.cause, failed.exchangeable
    is_at_end = cause.moment is not None and cause.moment.is_at_end
    if not hosts or is_at_end or not _may_recur(cause):
        return ""
    row, stuck = _in_a_row(failed.job), since_progress(failed)
    tried = [past.cause for past in stuck if past.cause.exchanged]
    if len(tried) >= min(len(hosts) + 1, MAX_EXCHANGES):
        return ""
    if _blames_nobody(cause):
        return _next_in_turn(failed, row, stuck)
    holdup = _holdup(cause)
    if holdup is None or cause.node is None or cause.node not in hosts:
        return ""
    if any((its := _holdup(past)) and its.ranks == holdup.ranks for past in tried):
        return ""  # the fault has followed its ranks to the spare, so it is the script's
    # A process also stands still outside of any collective if it waits for a GPU that hangs.
    is_late_again = holdup.kind is HoldupKind.LATE and stuck and stuck[-1].cause.node == cause.node
    return cause.node if holdup.kind is HoldupKind.ARRIVED or is_late_again else ""


def _next_in_turn(failed: Failed, row: Sequence[Incident], stuck: Sequence[Incident]) -> str:
    """Return the host whose turn it is after a failure without a culprit, or none if that failure is the first."""

    def turns(incidents: Sequence[Incident]) -> int:
        return sum(bool(past.cause.exchanged) and _blames_nobody(past.cause) for past in incidents)

    hosts = failed.exchangeable
    if not row or turns(stuck) >= len(hosts):
        return ""
    before = row[-1].cause
    # An error of the network costs little if training goes on, and an exchange that was followed by progress has helped.
    are_hangs = before.kind is failed.cause.kind is FailureKind.HANG and not before.exchanged
    if not (stuck or (are_hangs and _blames_nobody(before))):
        return ""
    # The first host comes last, since it may have the only copy of the script's saves.
    return hosts[-1 - turns(row) % len(hosts)]


def _in_a_row(job: Job) -> list[Incident]:
    """Return a job's hangs and network errors since its last other failure, the oldest first."""
    failures = (past for past in reversed(job.incidents) if past.cause.kind not in BLAMELESS)
    return list(takewhile(lambda past: _may_recur(past.cause), failures))[::-1]


def _may_recur(cause: Cause) -> bool:
    return CAUSES[cause.code or CauseCode.OTHER].prospect is Prospect.UNLESS_REPEATED


def _blames_nobody(cause: Cause) -> bool:
    """Return whether any host or link may be the cause. Until the stacks are taken, that holds for every hang."""
    holdup = _holdup(cause)
    is_open = holdup is None or holdup.kind in (HoldupKind.ARRIVED, HoldupKind.UNCLEAR)
    return is_open and not (holdup and holdup.ranks and cause.node)


def _holdup(cause: Cause) -> Holdup | None:
    return cause.stacks.holdup if cause.stacks else None
