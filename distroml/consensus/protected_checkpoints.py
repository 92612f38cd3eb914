"""Pure functions that find the checkpoints which neither a policy nor a client may delete.

The retention policy plans with them, and the handlers make the final check. A checkpoint is protected if a restart of
the run, another checkpoint or another job depends on it, or if all later checkpoints are non-finite.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence

from distroml.common.step_ranges import back_from, merged
from distroml.consensus.state import ClusterState
from distroml.model import ADMITTED, Checkpoint, CheckpointStatus, Job
from distroml.spec.health import given_skips


def indispensable(state: ClusterState, job: Job) -> dict[int, str]:
    """Map the step of each protected checkpoint of a job to the reason why it is protected.

    Checkpoints that are only referenced by another one are not included: ``deletable_checkpoints`` can delete
    both together.
    """
    reasons: dict[int, str] = {}
    directories = {checkpoint.directory: checkpoint.step for checkpoint in job.checkpoints}
    for other in state.jobs.values():
        if other.initial is not None and not other.terminal:
            step = directories.get(other.initial.directory)
            if step is not None:
                reasons[step] = f"job '{other.job_id}' begins with it"
    if job.terminal:
        return reasons
    readers = (job.generation, job.outgoing) if job.status in ADMITTED else ()
    for generation in readers:
        if generation is not None and generation.checkpoint_step is not None:
            source = job.source_of(generation)
            if source is not None and source.directory in directories:
                reasons[source.step] = f"generation {generation.number} may have to read it"
    newest = job.newest_checkpoint()
    if newest is not None:
        reasons[newest.step] = "it is the newest one of a run that goes on"
    finite = job.newest_finite_checkpoint()
    if finite is not None and finite is not newest:
        reasons[finite.step] = "it is the last finite one of a run that goes on"
    return dict.fromkeys(_before_spikes(job), "a spike may roll the run back to it") | reasons


def _before_spikes(job: Job) -> list[int]:
    """Return the steps of the checkpoints to retain for rollbacks after loss spikes.

    These are the newest checkpoint that is old enough for ``max_rollbacks`` consecutive rollbacks, and the one that
    will replace it.
    """
    rule = job.spec.health
    steps = [
        checkpoint.step
        for checkpoint in job.checkpoints
        if checkpoint.status is CheckpointStatus.COMMITTED
    ]
    if rule.on_divergence != "rollback" or not steps:
        return []
    skips = merged(job.health.run.skips, given_skips(job.spec))
    first = back_from(skips, steps[-1] + 1, rule.max_rollbacks * rule.rollback_before_steps)
    at = bisect_left(steps, first)
    return steps[max(0, at - 1) : at + 1]


def init_source_jobs(state: ClusterState) -> dict[str, str]:
    """Map each job whose checkpoint initializes an active job to the id of one such active job.

    The keys may include removed jobs.
    """
    return {
        job.initial.directory.partition("/")[0]: job.job_id
        for job in state.jobs.values()
        if job.initial is not None and not job.terminal
    }


def deletable_checkpoints(
    checkpoints: Sequence[Checkpoint], steps: Collection[int]
) -> tuple[Checkpoint, ...]:
    """Return the checkpoints among ``steps`` that can be deleted together.

    Any checkpoint that a retained checkpoint refers to, directly or transitively, is excluded.
    """
    deletable = [checkpoint for checkpoint in checkpoints if checkpoint.step in steps]
    while True:
        names = {checkpoint.directory for checkpoint in deletable}
        needed = referred(
            checkpoint for checkpoint in checkpoints if checkpoint.directory not in names
        )
        unreferenced = [
            checkpoint for checkpoint in deletable if checkpoint.directory not in needed
        ]
        if len(unreferenced) == len(deletable):
            return tuple(deletable)
        deletable = unreferenced


def referred(checkpoints: Iterable[Checkpoint]) -> frozenset[str]:
    """Return the directories of other checkpoints whose tensor files ``checkpoints`` refer to."""
    return frozenset(directory for checkpoint in checkpoints for directory in checkpoint.refers_to)
