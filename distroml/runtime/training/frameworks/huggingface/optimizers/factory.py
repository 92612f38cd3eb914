"""Builds the optimizer that ``optim`` names through the factory of Transformers' Trainer."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace
from typing import Any, Final

import transformers
from msgspec.structs import replace
from torch import nn
from torch.optim import Optimizer

from distroml.common.text.suggestions import meant
from distroml.runtime.training.frameworks.huggingface.optimizers.flat_state import (
    library_of,
    with_flat_state,
)
from distroml.spec import Hyperparameters
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.fine_tunes.optimizer_checks import ADAM_ARGUMENTS, optim_args_of
from distroml.spec.frameworks.huggingface_section import Arguments

_FACTORY_ERRORS: Final = (ImportError, ValueError, TypeError, NotImplementedError)


def build(
    model: nn.Module, groups: list[dict[str, Any]], knobs: Hyperparameters, args: Arguments
) -> Optimizer:
    """Build the optimizer ``args.optim`` for ``groups``, unless Transformers' factory supplies its own parameter
    groups.

    Raises:
        InvalidSpec: the optimizer is unknown, its library is missing, or it would ignore an argument.
    """
    known = tuple(name.value for name in transformers.training_args.OptimizerNames)
    if args.optim not in known:
        refuse(
            f"{ARGS}.optim",
            f"is '{args.optim}', which Transformers {transformers.__version__} does not have{meant(str(args.optim), known)}",
        )
    try:
        kind, options = _class_and_options(model, knobs, args)
        ignored = _ignored_argument(model, knobs, args)
        # Without a value, some classes would decay by a default of their own.
        groups = [{"weight_decay": 0.0} | group for group in options.pop("params", groups)]
        optimizer = with_flat_state(kind)(groups, **options)
    except _FACTORY_ERRORS as error:
        refuse(f"{ARGS}.optim", f"cannot be '{args.optim}' on this node: {str(error).rstrip('.')}")
    if ignored:
        refuse(
            f"{ARGS}.{ignored}",
            f"has no effect, since Transformers does not pass it to {args.optim}; leave it out",
        )
    if library_of(kind) == "bitsandbytes" and options.get("optim_bits") == 8:
        _keep_embeddings_in_32_bits(model)
    return optimizer


def _class_and_options(
    model: nn.Module, knobs: Hyperparameters, args: Arguments
) -> tuple[type[Optimizer], dict[str, Any]]:
    # A real TrainingArguments would set up Accelerate and a process group.
    fields = dataclasses.fields(transformers.TrainingArguments)
    values: dict[str, Any] = {field.name: field.default for field in fields}
    values |= {name: getattr(args, name) for name in (*ADAM_ARGUMENTS, "optim", "optim_args")}
    targets = args.optim_target_modules
    values |= {
        "learning_rate": knobs.lr,
        "weight_decay": knobs.weight_decay,
        "warmup_steps": int(args.warmup_steps),
        "optim_target_modules": list(targets) if isinstance(targets, tuple) else targets,
    }
    trainer: Any = transformers.Trainer
    kind, options = trainer.get_optimizer_cls_and_kwargs(SimpleNamespace(**values), model)
    return kind, options


def _ignored_argument(model: nn.Module, knobs: Hyperparameters, args: Arguments) -> str | None:
    """Return the first argument that is set although the factory's result does not depend on it."""

    def options_with(**changes: Any) -> dict[str, Any] | None:
        try:
            _, options = _class_and_options(model, knobs, replace(args, **changes))
        except (*_FACTORY_ERRORS, AttributeError):
            return None
        groups = [group | {"params": None} for group in options.get("params", ())]
        return options | {"params": groups}

    actual, defaults = options_with(), Arguments()
    assert actual is not None
    if knobs.weight_decay and any("weight_decay" not in group for group in actual["params"]):
        return "weight_decay"
    for name in (*ADAM_ARGUMENTS, "optim_target_modules"):
        default = getattr(defaults, name)
        if getattr(args, name) != default and options_with(**{name: default}) == actual:
            return name
    optim_args = optim_args_of(args)
    for key in optim_args:
        others = [f"{name}={value}" for name, value in optim_args.items() if name != key]
        # Leaving it out proves nothing if it has its default value.
        variants = (others, [*others, f"{key}=?"])
        if all(options_with(optim_args=",".join(pairs)) == actual for pairs in variants):
            return f"optim_args.{key}"
    return None


def _keep_embeddings_in_32_bits(model: nn.Module) -> None:
    """Exempt embeddings from 8-bit moments, with which they train unstably. Trainer does the same."""
    from bitsandbytes.optim import GlobalOptimManager

    for module in model.modules():
        if isinstance(module, nn.Embedding):
            GlobalOptimManager.get_instance().register_module_override(
                module, "weight", {"optim_bits": 32}
            )
