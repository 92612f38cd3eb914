"""The fields of a job that follow from its ``huggingface.args``.

The stored specification has both, in agreement, so that the rest of the system reads only its own fields.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from distroml.common.decoders import convert
from distroml.spec.frameworks.fine_tunes.checks import check_choices
from distroml.spec.frameworks.fine_tunes.evaluation_checks import evaluation_metric
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse, value_at, written_at
from distroml.spec.frameworks.fine_tunes.optimizer_checks import (
    optimizer_family,
)
from distroml.spec.frameworks.fine_tunes.schedule import is_fraction
from distroml.spec.frameworks.huggingface_section import (
    CAUSAL,
    Arguments,
    HuggingFace,
)

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec


class _Counterpart(NamedTuple):
    """A field of the job that an argument sets."""

    field: str
    argument: str
    value: Any
    """The field's value according to the argument, or ``UNSET`` if the argument is not set."""
    default: Any = msgspec.UNSET
    """The value if neither the argument nor the field is set, or ``UNSET`` for the field's own default."""


def with_arguments_applied(spec: JobSpec, document: Mapping[str, Any]) -> JobSpec:
    """Return ``spec`` with the job fields that its ``huggingface.args`` or their defaults imply.

    Args:
        document: the raw form of ``spec``, which shows whether a default value was set explicitly.

    Raises:
        InvalidSpec: an argument is out of range or contradicts a field.
    """
    assert spec.huggingface is not None
    check_choices(spec.huggingface)
    section = _with_whole_intervals(spec.huggingface)
    applied = msgspec.structs.replace(spec, huggingface=section)
    counterparts = _counterparts(spec, section) + _best_model_counterparts(spec, section, document)
    for field, argument, value, default in counterparts:
        is_chosen, own = _is_chosen(spec, document, field), value_at(spec, field)
        if value is not msgspec.UNSET and is_chosen and own != value:
            refuse(
                f"{ARGS}.{argument}",
                f"makes {field} {value}, but that is {own}; leave one of the two out",
            )
        value = default if value is msgspec.UNSET and not is_chosen else value
        if value is not msgspec.UNSET:
            applied = _with(applied, field, value, f"{ARGS}.{argument}")
    return applied


def _counterparts(spec: JobSpec, section: HuggingFace) -> list[_Counterpart]:
    args, unset = section.args, msgspec.UNSET

    def given(name: str, make: Any = lambda value: value) -> tuple[str, Any]:
        value = getattr(args, name)
        return name, unset if value is None else make(value)

    parts = args.gradient_accumulation_steps or spec.hyperparameters.accumulate
    passes = spec.resources.workers * parts
    rate = 2e-5 if section.task == CAUSAL else 5e-5
    rows: list[tuple[Any, ...]] = [
        ("hyperparameters.accumulate", *given("gradient_accumulation_steps")),
        ("hyperparameters.batch_size", *given("per_device_train_batch_size", lambda n: n * passes), 8 * passes),
        ("hyperparameters.epochs", *given("num_train_epochs", math.ceil), 3),
        ("hyperparameters.lr", *given("learning_rate"), rate),
        ("hyperparameters.optimizer", *given("optim", optimizer_family), "adamw"),
        ("hyperparameters.weight_decay", *given("weight_decay")),
        ("hyperparameters.clip_norm", *given("max_grad_norm", lambda norm: norm or None), 1.0),
        ("hyperparameters.drop_last", *given("dataloader_drop_last")),
        ("steps", *given("max_steps", lambda steps: None if steps == -1 else steps)),
        ("seed", *given("seed")),
        ("evaluate_every_n_steps", *given("eval_steps", _whole_steps)),
        ("checkpointing.every_n_steps", *given("save_steps", _whole_steps)),
        ("checkpointing.keep_last", *given("save_total_limit")),
        ("checkpointing.export_best", *given("load_best_model_at_end")),
        ("precision", *_precision(args, spec.precision)),
    ]  # fmt: skip
    return [_Counterpart(*row) for row in rows]


def _best_model_counterparts(
    spec: JobSpec, section: HuggingFace, document: Mapping[str, Any]
) -> list[_Counterpart]:
    """Return the job fields that Trainer's best-model arguments set.

    As in Trainer, early stopping uses the same metric unless it names its own.
    """
    args, argument, field = section.args, "metric_for_best_model", "checkpointing.best_metric"
    if not args.keeps_best:
        return []
    if args.metric_for_best_model:
        metric = evaluation_metric(section, args.metric_for_best_model, f"{ARGS}.{argument}")
    else:
        metric = evaluation_metric(section, spec.checkpointing.best_metric, field)
    is_greater = metric == "accuracy" if args.greater_is_better is None else args.greater_is_better
    direction = "max" if is_greater else "min"
    counterparts = [
        _Counterpart("checkpointing.keep_best", argument, spec.checkpointing.keep_best or 1),
        _Counterpart(field, argument, metric),
        _Counterpart("checkpointing.best_is", "greater_is_better", direction),
    ]
    if spec.early_stopping is not None and written_at(document, "early_stopping.metric") is None:
        counterparts.append(_Counterpart("early_stopping.metric", argument, metric))
        counterparts.append(_Counterpart("early_stopping.best_is", "greater_is_better", direction))
    return counterparts


def _whole_steps(interval: float) -> int | msgspec.UnsetType:
    """Return a step interval as an integer, or UNSET if it is a fraction of the run.

    Only the workers know the run's number of steps.
    """
    return msgspec.UNSET if is_fraction(interval) else int(interval)


def _with_whole_intervals(section: HuggingFace) -> HuggingFace:
    """Turn intervals such as 500.0 into integers, which is all that nodes of earlier releases can decode."""
    intervals = {name: getattr(section.args, name) for name in ("eval_steps", "save_steps")}
    whole = {
        name: int(steps) for name, steps in intervals.items() if steps and not is_fraction(steps)
    }
    return msgspec.structs.replace(section, args=msgspec.structs.replace(section.args, **whole))


def _precision(args: Arguments, own: str) -> tuple[str, Any]:
    if args.bf16 and args.fp16:
        refuse(f"{ARGS}.fp16", "and bf16 are both true; leave one of the two out")
    for name in ("bf16", "fp16"):
        if getattr(args, name):
            return name, name
    return own, "fp32" if getattr(args, own, None) is False else msgspec.UNSET


def _is_chosen(spec: JobSpec, document: Mapping[str, Any], field: str) -> bool:
    """Return whether the user set ``field`` deliberately.

    A client may write out all fields of a section. Default values then do not count, except in a ``hyperparameters``
    section that has other changes.
    """
    parent, _, name = field.rpartition(".")
    section, written = value_at(spec, parent), written_at(document, parent) or {}
    if name not in written:
        return False
    # Clients of earlier releases do not know export_best.
    is_filled_in = written.keys() >= set(section.__struct_fields__) - {"export_best"}
    if is_filled_in and parent == "hyperparameters":
        return bool(section != type(section)())
    return not is_filled_in or getattr(section, name) != getattr(type(section)(), name)


def _with(owner: Any, field: str, value: Any, argument: str) -> Any:
    name, _, rest = field.partition(".")
    if rest:
        value = _with(getattr(owner, name), rest, value, argument)
    else:
        try:
            convert({name: value}, type(owner))
        except msgspec.ValidationError as error:
            expected = str(error).partition(" - at ")[0].replace("`", "").lower()
            refuse(argument, f"makes {name} {value}: {expected}")
    return msgspec.structs.replace(owner, **{name: value})
