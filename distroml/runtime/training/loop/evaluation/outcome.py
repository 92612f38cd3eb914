"""Decides after an evaluation whether the run ends and whether the result is among its best."""

from __future__ import annotations

import math

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.loop.evaluation import best_checkpoints, early_stopping
from distroml.runtime.training.loop.evaluation.best_checkpoints import Score
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec


def judge(
    spec: JobSpec, run: Run, dist: Dist, found: dict[str, float], *, stop: bool
) -> tuple[early_stopping.Progress, str]:
    """Return the early-stopping progress after an evaluation, and the reason to end the run or an empty string.

    ``found`` has the evaluation's metrics, and ``stop`` says whether ``evaluate`` asked to stop on this rank. All ranks
    must call this together, and all get the same result.
    """
    rule, so_far, step = spec.early_stopping, run.control.stopping, run.state.step
    value = None if rule is None else found.get(rule.metric)
    # All follow rank 0's result: an evaluation that differs by rank, or runs only there, must
    # not split the ranks.
    gathered = dist.all_gather([stop, value is not None, value or 0.0])
    _, has_value, value = gathered[0]
    ended = stop_reason("evaluate", step) if any(row[0] for row in gathered) else ""
    if rule is not None and not has_value and not so_far.has_begun:
        raise early_stopping.missing_metric(rule, found, dist.rank)
    if rule is None or not has_value:
        return so_far, ended
    stopping, reason = early_stopping.judge(rule, so_far, value, step)
    return stopping, ended or reason or ""


def best_after(spec: JobSpec, run: Run, dist: Dist, found: dict[str, float]) -> tuple[Score, ...]:
    """Return the run's best scores after an evaluation with the metrics ``found``. All ranks call this.

    All ranks use rank 0's value, which is the one that a checkpoint records.

    Raises:
        InvalidSpec: a Hugging Face job's ``metric_for_best_model`` is missing, for example because its labels make it a
            regression.
    """
    policy = spec.checkpointing
    if spec.huggingface and spec.huggingface.args.keeps_best and policy.best_metric not in found:
        field = "huggingface.args.metric_for_best_model"
        raise InvalidSpec(
            f"{field} is {policy.best_metric!r}, but the evaluation has only: {', '.join(sorted(found))}.",
            field=field,
        )
    of_steps = run.metrics.keys() - run.measured_at.keys()
    if dist.rank == 0 and policy.best_metric in of_steps & found.keys():
        say(
            f"train_step and evaluate both report {policy.best_metric!r}. Checkpoints before this first evaluation are ranked by "
            "one training batch, and may displace the best. Give checkpointing.best_metric a name that only evaluate reports."
        )
    (value,) = dist.all_gather([found.get(policy.best_metric, math.nan)])[0]
    return best_checkpoints.with_score(run.control.best, Score(run.state.step, value), policy)


def warn_of_best_metric(spec: JobSpec, reported: dict[str, float], step: int) -> None:
    """Warn if ``checkpointing.best_metric`` looks misconfigured.

    A missing metric is not an error, since a later step may report it.
    """
    if advice := best_checkpoints.advice(spec.checkpointing, reported, step):
        say(advice)


def warn_of_loss(step: int | None) -> None:
    """Log that ``step`` was the first with a loss of NaN or infinity."""
    say(
        f"the loss was first not finite at step {step}. Training continues; 'distroml checkpoint list' shows which "
        "checkpoints are finite."
    )


def stop_reason(method: str, step: int) -> str:
    return f"{method} asked to stop after step {step}"
