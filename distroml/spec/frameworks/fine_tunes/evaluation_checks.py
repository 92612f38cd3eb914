"""Checks of when a fine-tune evaluates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.spec.datasets import held_out_of
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.fine_tunes.section import (
    Arguments,
)

if TYPE_CHECKING:
    from distroml.spec import JobSpec


def check_evaluation(spec: JobSpec, args: Arguments) -> None:
    every, strategy = spec.evaluate_every_n_steps, args.eval_strategy
    if not held_out_of(spec):
        if strategy not in (None, "no") or every is not None or spec.early_stopping:
            refuse(
                "dataset_options.evaluate_on", "is missing: the registered dataset to evaluate on"
            )
    elif strategy == "no":
        refuse(
            f"{ARGS}.eval_strategy",
            "is 'no', but dataset_options.evaluate_on is set; leave one of the two out",
        )
    elif strategy is not None and (strategy == "steps") != (every is not None):
        refuse(f"{ARGS}.eval_steps", "goes with the eval_strategy 'steps', and only with that")
