"""Which checkpoints of a job must not be deleted, whatever a policy or a client says. Pure.

Used by the handlers, which make the final check, and by ``checkpoints.retention``, which
decides. A checkpoint is indispensable if a restart of the run, the files of another checkpoint, or
a job that starts from it depends on it, or if all later ones are not finite.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence

from distroml.common.step_ranges import back_from, merged
from distroml.consensus.state import ClusterState
from distroml.model import ADMITTED, Checkpoint, CheckpointStatus, Job
from distroml.spec.health import given_skips


def indispensable(state: ClusterState, job: Job) -> dict[int, str]:
    """Steps of the job's checkpoints that must stay, each with the reason.

    Checkpoints that are only referenced by another one are not included: ``leaving`` can delete
    both together.
    """
    found: dict[int, str] = {}
    directories = {one.directory: one.step for one in job.checkpoints}
    for other in state.jobs.values():
        if other.initial is not None and not other.terminal:
            step = directories.get(other.initial.directory)
            if step is not None:
                found[step] = f"job '{other.job_id}' begins with it"
    if job.terminal:
        return found
    readers = (job.generation, job.outgoing) if job.status in ADMITTED else ()
    for generation in readers:
        if generation is not None and generation.checkpoint_step is not None:
            source = job.source_of(generation)
            if source is not None and source.directory in directories:
                found[source.step] = f"generation {generation.number} may have to read it"
    newest = job.newest_checkpoint()
    if newest is not None:
        found[newest.step] = "it is the newest one of a run that goes on"
    finite = job.newest_finite_checkpoint()
    if finite is not None and finite is not newest:
        found[finite.step] = "it is the last finite one of a run that goes on"
    return dict.fromkeys(_before_spikes(job), "a spike may roll the run back to it") | found


def _before_spikes(job: Job) -> list[int]:
    """The newest that all rollbacks in a row could go back to, and the one that will take its place."""
    rule = job.spec.health
    steps = [one.step for one in job.checkpoints if one.status is CheckpointStatus.COMMITTED]
    if rule.on_divergence != "rollback" or not steps:
        return []
    skips = merged(job.health.run.skips, given_skips(job.spec))
    first = back_from(skips, steps[-1] + 1, rule.max_rollbacks * rule.rollback_before_steps)
    at = bisect_left(steps, first)
    return steps[max(0, at - 1) : at + 1]


def begun_with_jobs(state: ClusterState) -> dict[str, str]:
    """The jobs, removed ones too, with whose checkpoint a job begins that has not ended; each with the id of such a job."""
    return {
        job.initial.directory.partition("/")[0]: job.job_id
        for job in state.jobs.values()
        if job.initial is not None and not job.terminal
    }


def leaving(checkpoints: Sequence[Checkpoint], steps: Collection[int]) -> tuple[Checkpoint, ...]:
    """The ``steps`` that may be deleted together. Anything that a kept checkpoint refers to is
    kept, transitively."""
    going = [one for one in checkpoints if one.step in steps]
    while True:
        names = {one.directory for one in going}
        needed = referred(one for one in checkpoints if one.directory not in names)
        left = [one for one in going if one.directory not in needed]
        if len(left) == len(going):
            return tuple(going)
        going = left


def referred(checkpoints: Iterable[Checkpoint]) -> frozenset[str]:
    """Directories that hold files with tensors of ``checkpoints``."""
    return frozenset(directory for one in checkpoints for directory in one.refers_to)
