"""Computation of a job's total steps and of its evaluation and save schedules.

A fine-tune may give these in epochs or as shares of the run, so they become steps only once the length of its data is known.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

from distroml.spec.frameworks.huggingface_section import Arguments

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

_NO_ARGUMENTS: Final = Arguments()


class Frequency(NamedTuple):
    """A schedule of ``times`` evenly spaced events in each period of ``steps`` steps.

    The last event follows the period's final step.
    """

    times: int
    steps: int

    def is_due(self, previous_step: int, step: int) -> bool:
        """Return whether an event falls after ``previous_step`` and no later than ``step``."""
        return step * self.times // self.steps > previous_step * self.times // self.steps


NEVER: Final = Frequency(0, 1)


def is_fraction(number: float | None) -> bool:
    """Return whether an argument is set, and is not a whole number."""
    return number is not None and number % 1 != 0


def total_steps(spec: JobSpec, batches_per_epoch: int | None) -> int | None:
    """Return the step at which a job ends, or None if that depends on data without a length."""
    if spec.steps is not None or batches_per_epoch is None:
        return spec.steps
    epochs = _arguments(spec).num_train_epochs or spec.hyperparameters.epochs
    return math.ceil(epochs * batches_per_epoch)


def warmup_steps(args: Arguments, steps: int) -> int:
    """Return how many of a run's ``steps`` warm the learning rate up."""
    if args.warmup_steps >= 1:
        return int(args.warmup_steps)
    return math.ceil(steps * (args.warmup_steps or args.warmup_ratio))


def evaluation_frequency(spec: JobSpec, batches_per_epoch: int | None) -> Frequency | None:
    """Return how often a job evaluates, or None if it does so after each epoch."""
    if spec.evaluate_every_n_steps is not None:
        return Frequency(1, spec.evaluate_every_n_steps)
    args = _arguments(spec)
    return _relative(spec, args.evals_per_epoch, args.eval_steps, batches_per_epoch)


def save_frequency(spec: JobSpec, batches_per_epoch: int | None) -> Frequency:
    """Return how often a job saves, apart from its best and its final checkpoint."""
    args = _arguments(spec)
    if args.save_strategy in ("no", "best"):
        return NEVER
    per_epoch = 1 if args.save_strategy == "epoch" else args.saves_per_epoch
    relative = _relative(spec, per_epoch, args.save_steps, batches_per_epoch)
    return relative or Frequency(1, spec.checkpointing.every_n_steps)


def saves_milestones(spec: JobSpec) -> bool:
    """Return whether a job's checkpoints are scheduled per epoch or as a fraction of the run.

    Such checkpoints are few, so none may be skipped.
    """
    args = _arguments(spec)
    return bool(
        args.save_strategy == "epoch" or args.saves_per_epoch or is_fraction(args.save_steps)
    )


def _relative(
    spec: JobSpec, per_epoch: int | None, share: float | None, batches_per_epoch: int | None
) -> Frequency | None:
    if per_epoch and batches_per_epoch:
        return Frequency(per_epoch, batches_per_epoch)
    if share and share < 1 and (steps := total_steps(spec, batches_per_epoch)):
        return Frequency(1, math.ceil(steps * share))
    return None


def _arguments(spec: JobSpec) -> Arguments:
    return _NO_ARGUMENTS if spec.huggingface is None else spec.huggingface.args
