"""What follows from an evaluation: whether the run ends, and what its log warns of."""

from __future__ import annotations

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.loop import early_stopping
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec


def judge(
    spec: JobSpec, run: Run, dist: Dist, found: dict[str, float], *, stop: bool
) -> tuple[early_stopping.Progress, str]:
    """What all ranks conclude from an evaluation: how ``early_stopping`` stands, and why the run is over, if it is."""
    rule, so_far, step = spec.early_stopping, run.course.stopping, run.state.step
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


def warn_without_best_metric(spec: JobSpec, reported: dict[str, float], step: int) -> None:
    """A missing one is not an error, since a later step may still report it."""
    saving = spec.checkpointing
    if saving.keep_best and saving.best_metric not in reported:
        say(
            f"checkpointing.best_metric is {saving.best_metric!r}, which the job has not reported by step "
            f"{step}, so no checkpoint is kept as the best. It reports: {', '.join(sorted(reported)) or 'nothing'}."
        )


def warn_of_loss(step: int | None) -> None:
    """Log that ``step`` was the first with a loss of NaN or infinity."""
    say(
        f"the loss was first not finite at step {step}. Training continues; 'distroml checkpoint list' shows which "
        "checkpoints are finite."
    )


def stop_reason(method: str, step: int) -> str:
    return f"{method} asked to stop after step {step}"
