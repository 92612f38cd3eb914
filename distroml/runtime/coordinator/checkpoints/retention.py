"""Checkpoint retention, as pure functions of the committed state and the job's policy.

``reconciler`` retires surplus checkpoints through the log, and ``collector`` deletes their files afterwards. Retention
applies only to active jobs; a finished job's checkpoints stay until a user removes them.
"""

from __future__ import annotations

from collections.abc import Sequence

from distroml.consensus.protected_checkpoints import deletable_checkpoints, indispensable
from distroml.consensus.state import MAX_CHECKPOINTS, ClusterState
from distroml.model import Checkpoint, CheckpointStatus, Job
from distroml.model.jobs.health import is_verified
from distroml.model.jobs.saved import best_steps, is_periodic
from distroml.spec import Checkpointing
from distroml.spec.health import audit_interval


def kept(checkpoints: Sequence[Checkpoint], policy: Checkpointing) -> frozenset[int]:
    """Return the steps that the policy retains: the newest, the periodic and the best checkpoints.

    A corrupt checkpoint is retained for inspection while it is among the newest, without counting toward the limit.

    Args:
        checkpoints: sorted by step.
    """
    complete = [
        checkpoint for checkpoint in checkpoints if checkpoint.status is CheckpointStatus.COMMITTED
    ]
    newest = {checkpoint.step for checkpoint in complete[-policy.keep_last :]}
    multiples = {checkpoint.step for checkpoint in complete if is_periodic(checkpoint.step, policy)}
    best = set(best_steps(checkpoints, policy))
    oldest = min(newest, default=0)
    broken = {
        checkpoint.step
        for checkpoint in checkpoints
        if checkpoint.status is CheckpointStatus.CORRUPT and checkpoint.step >= oldest
    }
    # The state holds only this many; if there are too many periodic ones, the oldest are dropped.
    wanted = sorted(newest | multiples | best | broken, key=lambda step: (step in best, step))
    return frozenset(wanted[-MAX_CHECKPOINTS:])


def kept_for_audits(job: Job) -> frozenset[int]:
    """Return the steps to retain in case an audit fails: the last verified checkpoint and the next.

    The next one is the oldest remaining after the verified one, so the choice is stable until it is verified too.
    """
    newest, total = job.newest_checkpoint(), job.total_steps
    if newest is None or not newest.audited:
        return frozenset()
    verified = job.verified_checkpoint()
    steps = {verified.step} if verified else set()
    good = (
        checkpoint
        for checkpoint in job.checkpoints
        if checkpoint.audited and checkpoint.status is CheckpointStatus.COMMITTED
    )
    following = next(
        (checkpoint.step for checkpoint in good if checkpoint.step > max(steps, default=-1)), None
    )
    if following and (not total or is_verified(following, total, audit_interval(job.spec))):
        steps.add(following)
    return frozenset(steps)


def surplus(state: ClusterState, job: Job, *, is_over: bool = False) -> tuple[Checkpoint, ...]:
    """Return the checkpoints of an active job that can be retired, in step order.

    With ``is_over`` the run is finishing, so none are retained for audits.
    """
    if len(job.checkpoints) <= job.spec.checkpointing.keep_last or job.imported:
        return ()
    wanted = kept(job.checkpoints, job.spec.checkpointing)
    going = {checkpoint.step for checkpoint in job.checkpoints} - wanted
    if going and not is_over:
        going -= kept_for_audits(job)
    if going:
        going -= set(indispensable(state, job))
    return deletable_checkpoints(job.checkpoints, going) if going else ()


def describe_policy(policy: Checkpointing) -> str:
    """Describe a retention policy, for example ``the job keeps the last 5 checkpoints``."""
    parts = [f"the last {policy.keep_last} checkpoints"]
    if policy.keep_every_n_steps:
        parts.append(f"those of every {policy.keep_every_n_steps} steps")
    if policy.best_count:
        parts.append(f"the {policy.best_count} with the {policy.best_is}imum {policy.best_metric}")
    return f"the job keeps {' and '.join(parts)}"
