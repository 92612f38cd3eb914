"""Checks of when a fine-tune evaluates and saves, and of how it chooses its best checkpoint."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.common.text.suggestions import MAX_SHOWN
from distroml.spec.datasets import held_out_of
from distroml.spec.frameworks.fine_tunes.data_checks import REGRESSION
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.fine_tunes.schedule import is_fraction, saves_milestones
from distroml.spec.frameworks.huggingface_section import CLASSIFICATION, Arguments, HuggingFace

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec


def check_evaluation(spec: JobSpec, args: Arguments) -> None:
    """Raise InvalidSpec for arguments about evaluations, saves and warm-up that conflict or would have no effect."""
    for name in ("eval_steps", "save_steps", "val_set_size"):
        if is_fraction(value := getattr(args, name)) and value > 1:
            refuse(f"{ARGS}.{name}", f"must be a whole number, or a share below 1; not {value}")
    for name, other in (
        ("evals_per_epoch", "eval_steps"),
        ("saves_per_epoch", "save_steps"),
        ("warmup_ratio", "warmup_steps"),
    ):
        if getattr(args, name) and getattr(args, other):
            _refuse_both(name, other)
    if args.warmup_ratio and args.lr_scheduler_type == "constant":
        refuse(f"{ARGS}.warmup_ratio", "has no effect on 'constant'; use constant_with_warmup")
    _check_evaluations(spec, args)
    _check_saves(spec, args)
    _check_best(spec, args)


def evaluation_metric(section: HuggingFace, name: str, field: str) -> str:
    """Return the name under which the job reports a metric that is given with or without the prefix ``eval_``.

    Raises:
        InvalidSpec: the task's evaluation has no such metric; names ``field``.
    """
    reported = {"loss": "eval_loss"}
    if section.task != CLASSIFICATION:
        reported["perplexity"] = "perplexity"
    elif section.problem_type != REGRESSION:
        reported["accuracy"] = "accuracy"
    if (metric := reported.get(name.removeprefix("eval_"))) is None:
        refuse(
            field,
            f"must be a metric that this task evaluates: {' or '.join(reported.values())}; not '{name[:MAX_SHOWN]}'",
        )
    return metric


def _check_evaluations(spec: JobSpec, args: Arguments) -> None:
    strategy, has_dataset = args.eval_strategy, bool(held_out_of(spec))
    interval = "evals_per_epoch" if args.evals_per_epoch else "eval_steps"
    is_relative = bool(args.evals_per_epoch) or is_fraction(args.eval_steps)
    has_interval = is_relative or spec.evaluate_every_n_steps is not None
    if is_relative and spec.evaluate_every_n_steps is not None:
        _refuse_both(interval, "evaluate_every_n_steps")
    if has_dataset and args.val_set_size:
        _refuse_both("val_set_size", "dataset_options.evaluate_on")
    if not (has_dataset or args.val_set_size):
        if strategy not in (None, "no") or has_interval or spec.early_stopping or args.keeps_best:
            refuse(
                "dataset_options.evaluate_on",
                f"is missing: the registered dataset to evaluate on. Or hold out a share of the data with {ARGS}.val_set_size",
            )
    elif strategy == "no":
        source = "dataset_options.evaluate_on" if has_dataset else "val_set_size"
        refuse(f"{ARGS}.eval_strategy", f"is 'no', but {source} is set; leave one of the two out")
    elif strategy is not None and (strategy == "steps") != has_interval:
        refuse(f"{ARGS}.{interval}", "goes with the eval_strategy 'steps', and only with that")


def _check_saves(spec: JobSpec, args: Arguments) -> None:
    saving, strategy = spec.checkpointing, args.save_strategy
    interval = "saves_per_epoch" if args.saves_per_epoch else "save_steps"
    has_interval, is_by_steps = bool(getattr(args, interval)), strategy in (None, "steps")
    if has_interval and not is_by_steps:
        refuse(f"{ARGS}.{interval}", f"has no effect with the save_strategy '{strategy}'")
    argument = interval if has_interval else "save_strategy"
    replaces_interval = saves_milestones(spec) or not is_by_steps
    if replaces_interval and saving.every_n_steps != type(saving)().every_n_steps:
        _refuse_both(argument, "checkpointing.every_n_steps")
    if not saving.enabled and (saves_milestones(spec) or strategy not in (None, "no")):
        refuse(f"{ARGS}.{argument}", "has no effect while checkpointing.enabled is false")


def _check_best(spec: JobSpec, args: Arguments) -> None:
    if not args.keeps_best:
        if args.greater_is_better is not None:
            refuse(f"{ARGS}.greater_is_better", "has no effect without metric_for_best_model")
    elif args.save_strategy == "no":
        refuse(f"{ARGS}.save_strategy", "is 'no', so the best model would not be saved; use 'best'")
    elif not spec.checkpointing.enabled:
        refuse("checkpointing.enabled", "is false, so the best model would not be saved")


def _refuse_both(argument: str, other: str) -> None:
    refuse(f"{ARGS}.{argument}", f"and {other} are both set; leave one of the two out")
