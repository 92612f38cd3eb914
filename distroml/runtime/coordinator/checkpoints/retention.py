"""Which checkpoints of a run are kept and which go: pure functions of committed state and the spec's policy.

Used by ``reconciler``: what is surplus is retired through the log, and its files go afterwards (``garbage``,
``collector``). Retention acts while a job is active; what a finished job left stays until somebody removes it.
"""

from __future__ import annotations

from collections.abc import Sequence

from distroml.consensus.protected_checkpoints import indispensable, leaving
from distroml.consensus.state import MAX_CHECKPOINTS, ClusterState
from distroml.model import Checkpoint, CheckpointStatus, Job
from distroml.model.jobs.health import is_verified
from distroml.model.jobs.saved import best_steps
from distroml.spec import Checkpointing
from distroml.spec.health import audit_interval


def kept(checkpoints: Sequence[Checkpoint], policy: Checkpointing) -> frozenset[int]:
    """Steps of the checkpoints that the policy keeps: the newest, the periodic ones, and the best.

    A corrupt one is kept for as long as it would be among the newest: people may want to look at it, and it takes nobody's place.

    Args:
        checkpoints: by step.
    """
    complete = [one for one in checkpoints if one.status is CheckpointStatus.COMMITTED]
    newest = {one.step for one in complete[-policy.keep_last :]}
    every = policy.keep_every_n_steps
    multiples = {one.step for one in complete if every and one.step % every == 0}
    best = set(best_steps(checkpoints, policy))
    oldest = min(newest, default=0)
    broken = {
        one.step
        for one in checkpoints
        if one.status is CheckpointStatus.CORRUPT and one.step >= oldest
    }
    # The state holds only this many; if there are too many periodic ones, the oldest are dropped.
    wanted = sorted(newest | multiples | best | broken, key=lambda step: (step in best, step))
    return frozenset(wanted[-MAX_CHECKPOINTS:])


def kept_for_audits(job: Job) -> frozenset[int]:
    """Steps of its last verified state, and of the checkpoint that will succeed that, while an audit may still fail.

    The successor is simply the next one that is left, so it stays the same until it is verified.
    """
    newest, total = job.newest_checkpoint(), job.total_steps
    if newest is None or not newest.audited:
        return frozenset()
    verified = job.verified_checkpoint()
    steps = {verified.step} if verified else set()
    good = (o for o in job.checkpoints if o.audited and o.status is CheckpointStatus.COMMITTED)
    following = next((one.step for one in good if one.step > max(steps, default=-1)), None)
    if following and (not total or is_verified(following, total, audit_interval(job.spec))):
        steps.add(following)
    return frozenset(steps)


def surplus(state: ClusterState, job: Job, *, is_over: bool = False) -> tuple[Checkpoint, ...]:
    """Checkpoints of an active job that neither the policy nor anything else keeps, by step. If it ``is_over``, no audit follows."""
    if len(job.checkpoints) <= job.spec.checkpointing.keep_last or job.imported:
        return ()
    wanted = kept(job.checkpoints, job.spec.checkpointing)
    going = {one.step for one in job.checkpoints} - wanted
    if going and not is_over:
        going -= kept_for_audits(job)
    if going:
        going -= set(indispensable(state, job))
    return leaving(job.checkpoints, going) if going else ()


def describe_policy(policy: Checkpointing) -> str:
    """The policy in words, such as ``the job keeps the last 5 checkpoints and those of every 1000 steps``."""
    parts = [f"the last {policy.keep_last} checkpoints"]
    if policy.keep_every_n_steps:
        parts.append(f"those of every {policy.keep_every_n_steps} steps")
    if policy.best_count:
        parts.append(f"the {policy.best_count} with the {policy.best_is}imum {policy.best_metric}")
    return f"the job keeps {' and '.join(parts)}"
