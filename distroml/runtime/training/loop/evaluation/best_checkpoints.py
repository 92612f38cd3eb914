"""Tracks the best evaluations of a run, so that the loop saves them for ``checkpointing.keep_best``."""

from __future__ import annotations

import math
from collections.abc import Collection

from msgspec import Struct

from distroml.runtime.training.state import arithmetic_flags
from distroml.spec import Checkpointing, JobSpec


class Score(Struct, frozen=True):
    """The value that an evaluation gave for ``checkpointing.best_metric``."""

    step: int
    value: float


def saves_best(spec: JobSpec) -> bool:
    """Return whether the job saves after each evaluation that is among its best so far."""
    policy = spec.checkpointing
    return policy.enabled and policy.best_count > 0 and arithmetic_flags.saves_best_evaluations()


def with_score(best: tuple[Score, ...], new: Score, policy: Checkpointing) -> tuple[Score, ...]:
    """Return the best scores after one more evaluation, the best first. NaN and infinities are never among them."""
    if not math.isfinite(new.value):
        return best
    ranked = sorted([*best, new], key=lambda score: policy.sort_key(score.value, score.step))
    return tuple(ranked[: policy.best_count])


def advice(policy: Checkpointing, reported: Collection[str], step: int) -> str:
    """Return a warning if the policy is unlikely to keep the best model, given the metrics ``reported`` by ``step``."""
    metric = policy.best_metric
    if not policy.best_count:
        return ""
    if metric not in reported:
        return (
            f"checkpointing.best_metric is {metric!r}, which the job has not reported by step "
            f"{step}, so no checkpoint is kept as the best. It reports: {', '.join(sorted(reported)) or 'nothing'}."
        )
    if metric == "loss" and "eval_loss" in reported:
        return (
            "checkpointing.best_metric is 'loss', the training loss of one batch, which also falls while a model overfits. "
            "To keep the checkpoint that evaluates best, set it to eval_loss."
        )
    if metric.endswith("accuracy") and policy.best_is == "min":
        return f"checkpointing.best_is is 'min', so the job keeps the lowest {metric}. To keep the highest, set it to max."
    return ""
