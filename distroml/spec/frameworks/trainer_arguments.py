"""The fields of a job that follow from its ``huggingface.args``.

The stored specification has both, in agreement, so that the rest of the system reads only its own fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from distroml.spec.frameworks.fine_tunes.checks import check_choices
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse, value_at, written_at
from distroml.spec.frameworks.fine_tunes.optimizer_checks import (
    optimizer_family,
)
from distroml.spec.frameworks.fine_tunes.section import (
    CAUSAL,
    Arguments,
    HuggingFace,
)

if TYPE_CHECKING:
    from distroml.spec import JobSpec


class _Counterpart(NamedTuple):
    """A field of the job that an argument sets."""

    field: str
    argument: str
    value: Any
    """What the argument makes of the field; ``UNSET``: it is not written."""
    default: Any = msgspec.UNSET
    """The value where neither is written; ``UNSET``: the field's own default."""


def with_arguments_applied(spec: JobSpec, document: Mapping[str, Any]) -> JobSpec:
    """``spec`` with the fields that its arguments, or their defaults, stand for.

    Args:
        document: what ``spec`` was decoded from; only that tells whether a field with its default value was chosen.

    Raises:
        InvalidSpec: an argument is out of range or contradicts a field; names both.
    """
    assert spec.huggingface is not None
    check_choices(spec.huggingface)
    applied = spec
    for field, argument, value, default in _counterparts(spec, spec.huggingface):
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

    if args.num_train_epochs is not None and not args.num_train_epochs.is_integer():
        refuse(f"{ARGS}.num_train_epochs", "must be a whole number; for less, use max_steps")
    parts = args.gradient_accumulation_steps or spec.hyperparameters.accumulate
    passes = spec.resources.workers * parts
    rate = 2e-5 if section.task == CAUSAL else 5e-5
    rows: list[tuple[Any, ...]] = [
        ("hyperparameters.accumulate", *given("gradient_accumulation_steps")),
        ("hyperparameters.batch_size", *given("per_device_train_batch_size", lambda n: n * passes), 8 * passes),
        ("hyperparameters.epochs", *given("num_train_epochs", int), 3),
        ("hyperparameters.lr", *given("learning_rate"), rate),
        ("hyperparameters.optimizer", *given("optim", optimizer_family), "adamw"),
        ("hyperparameters.weight_decay", *given("weight_decay")),
        ("hyperparameters.clip_norm", *given("max_grad_norm", lambda norm: norm or None), 1.0),
        ("hyperparameters.drop_last", *given("dataloader_drop_last")),
        ("steps", *given("max_steps", lambda steps: None if steps == -1 else steps)),
        ("seed", *given("seed")),
        ("evaluate_every_n_steps", *given("eval_steps")),
        ("checkpointing.every_n_steps", *given("save_steps")),
        ("checkpointing.keep_last", *given("save_total_limit")),
        ("precision", *_precision(args, spec.precision)),
    ]  # fmt: skip
    return [_Counterpart(*row) for row in rows]


def _precision(args: Arguments, own: str) -> tuple[str, Any]:
    if args.bf16 and args.fp16:
        refuse(f"{ARGS}.fp16", "and bf16 are both true; leave one of the two out")
    for name in ("bf16", "fp16"):
        if getattr(args, name):
            return name, name
    return own, "fp32" if getattr(args, own, None) is False else msgspec.UNSET


def _is_chosen(spec: JobSpec, document: Mapping[str, Any], field: str) -> bool:
    """A client may write all fields of a section. Then defaults are no choice, unless they are beside other hyperparameters."""
    parent, _, name = field.rpartition(".")
    section, written = value_at(spec, parent), written_at(document, parent) or {}
    if name not in written:
        return False
    is_filled_in = len(written) == len(section.__struct_fields__)
    if is_filled_in and parent == "hyperparameters":
        return bool(section != type(section)())
    return not is_filled_in or getattr(section, name) != getattr(type(section)(), name)


def _with(owner: Any, field: str, value: Any, argument: str) -> Any:
    name, _, rest = field.partition(".")
    if rest:
        value = _with(getattr(owner, name), rest, value, argument)
    else:
        try:
            msgspec.convert({name: value}, type(owner))
        except msgspec.ValidationError as error:
            expected = str(error).partition(" - at ")[0].replace("`", "").lower()
            refuse(argument, f"makes {name} {value}: {expected}")
    return msgspec.structs.replace(owner, **{name: value})
