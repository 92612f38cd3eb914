"""Rules that move a job's retries off the hosts on which it failed. Pure.

A job *avoids* such a host: it runs there only if it would otherwise wait or shrink. A job that would otherwise fail for
good instead *rules out* the hosts that had the error and waits for others, if any could hold it.
"""

from __future__ import annotations

from typing import Final

from distroml.model import Cause, Job
from distroml.model.levels import Feature
from distroml.model.nodes.host_failures import host_faults
from distroml.runtime.coordinator.decisions import Turn
from distroml.runtime.coordinator.lifecycle.fatal_errors import are_the_same
from distroml.runtime.coordinator.scheduling.eligibility import barred_for, fits_without

MAX_HOSTS: Final = 8
"""The most hosts that a job avoids, and the most on which one error is retried."""
MAX_IN_PLACE: Final = 3
"""The number of consecutive failures after which a job leaves a host.

If the job made progress between them, the failures must be identical.
"""


def avoided_by(job: Job) -> tuple[str, ...]:
    """Return the hosts on which a job has failed, most recent first."""
    latest_first = (name for name, _ in reversed(host_faults(job.incidents)))
    return tuple(dict.fromkeys(latest_first))[:MAX_HOSTS]


def should_leave(job: Job) -> bool:
    """Return whether a recovering job should abandon its processes on the host of its last failure.

    A job that made progress stays at first: its standby processes and files are there, and the host has worked. It also
    stays if a restart fails with a new error, since only the worker that saw it can fall back to an older save or start
    over.
    """
    faults = host_faults(job.incidents)[-MAX_IN_PLACE:]
    if not faults or (last := faults[-1][1]) is not job.incidents[-1]:
        return False
    resumed_nothing = last.generation == 1 and job.spec.continues is None
    recurs = len(job.incidents) > 1 and are_the_same(job.incidents[-2].cause, last.cause)
    made_no_progress = job.backoff_s > 0
    if made_no_progress and (resumed_nothing or recurs or job.strikes >= MAX_IN_PLACE):
        return True
    here = [incident.cause for name, incident in faults if name == last.cause.node]
    return sum(are_the_same(cause, last.cause) for cause in here) == MAX_IN_PLACE


def is_last_chance(job: Job, cause: Cause, strikes: int) -> bool:
    """Return whether a job has repeated its last failure on the same host and has one restart left."""
    if not job.incidents or strikes == 0 or strikes + 1 != job.spec.max_restarts:
        return False
    before = job.incidents[-1].cause
    return before.node == cause.node and are_the_same(before, cause)


def to_rule_out(turn: Turn, job: Job, cause: Cause) -> tuple[str, ...]:
    """Return the hosts that had this error, or an empty tuple if there are no others to try."""
    if turn.level < Feature.HOST_FAILURES or cause.node is None or cause.node in job.ruled_out:
        return ()
    same = {
        name for name, incident in host_faults(job.incidents) if are_the_same(incident.cause, cause)
    }
    nodes = same | {cause.node}
    barred = barred_for(job, turn.survey, patient=False).nodes
    is_worth_it = len(nodes) < MAX_HOSTS and fits_without(job, turn.survey, nodes | barred)
    return tuple(sorted(nodes)) if is_worth_it else ()


def still_ruled_out(job: Job) -> tuple[str, ...]:
    """Return a job's ruled-out hosts, except those that it had to use again for lack of others."""
    used = {member.node for member in job.generation.members} if job.generation else set()
    return tuple(name for name in job.ruled_out if name not in used)
