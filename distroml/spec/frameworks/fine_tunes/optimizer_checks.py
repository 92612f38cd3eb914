"""Checks of a fine-tune's optimizer and learning rate schedule.

Which optimizers exist depends on the job's version of Transformers, so its workers check the name.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.huggingface_section import Arguments, HuggingFace

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

SCHEDULES_WITHOUT_OPTIONS: Final = ("linear", "constant", "constant_with_warmup")
TORCH_OPTIMIZERS: Final = (None, "adamw_torch_fused", "adamw_torch", "sgd")
"""The values of ``optim`` that ``hyperparameters.optimizer`` describes."""
ADAM_ARGUMENTS: Final = ("adam_beta1", "adam_beta2", "adam_epsilon")
_WITH_OWN_WARMUP: Final = ("schedule_free_adamw", "schedule_free_sgd")


def optimizer_family(optim: str) -> str:
    """Return the value of ``hyperparameters.optimizer`` that goes with an ``optim``."""
    return "sgd" if optim == "sgd" else "adamw"


def is_schedule_free(section: HuggingFace | None) -> bool:
    """Return whether a fine-tune uses a schedule-free optimizer, whose result is an average of weights."""
    return section is not None and (section.args.optim or "").startswith("schedule_free_")


def optim_args_of(args: Arguments) -> dict[str, str]:
    """Parse ``optim_args``, and raise InvalidSpec if it is not a list of assignments."""
    text = (args.optim_args or "").replace(" ", "")
    if text and not re.fullmatch(r"\w+=[^=,]+(,\w+=[^=,]+)*", text):
        refuse(f"{ARGS}.optim_args", "must be a text such as 'rank=64, scale=0.25'")
    return dict(pair.split("=") for pair in text.split(",") if pair)


def check_optimization(spec: JobSpec, section: HuggingFace) -> None:
    """Raise InvalidSpec for an optimizer that the job cannot run, or for an argument that would have no effect."""
    _check_schedule(section.args)
    _check_optimizer(spec, section)
    _check_options(spec, section.args)


def _check_schedule(args: Arguments) -> None:
    schedule = args.lr_scheduler_type
    warms_up_itself = args.optim in _WITH_OWN_WARMUP and args.warmup_steps >= 1
    if args.warmup_steps and schedule == "constant" and not warms_up_itself:
        refuse(f"{ARGS}.warmup_steps", "has no effect on 'constant'; use constant_with_warmup")
    if args.lr_scheduler_kwargs and schedule in SCHEDULES_WITHOUT_OPTIONS:
        refuse(f"{ARGS}.lr_scheduler_kwargs", f"has no effect on '{schedule}'")


def _check_optimizer(spec: JobSpec, section: HuggingFace) -> None:
    name = section.args.optim or ""
    if name.endswith(("_layerwise", "lomo")):
        instead = {"lomo": "sgd", "adalomo": "adafactor"}.get(name, name.removesuffix("_layerwise"))
        refuse(
            f"{ARGS}.optim",
            f"cannot be {name}, which updates weights during the backward pass, before the workers have added up their "
            f"gradients. Use {instead}",
        )
    needs_whole_model = is_schedule_free(section) or name == "grokadamw"
    if needs_whole_model and spec.distributed.kind != "data_parallel":
        refuse(
            f"{ARGS}.optim",
            f"is {name}, whose whole state must be on each worker. Use the distributed.strategy data_parallel",
        )


def _check_options(spec: JobSpec, args: Arguments) -> None:
    knobs, optim_args = spec.hyperparameters, optim_args_of(args)
    for name in ADAM_ARGUMENTS:
        if knobs.optimizer == "sgd" and getattr(args, name) != getattr(Arguments(), name):
            refuse(f"{ARGS}.{name}", "has no effect on sgd")
    for name in ("optim_args", "optim_target_modules"):
        if getattr(args, name) and args.optim is None:
            refuse(f"{ARGS}.{name}", f"needs {ARGS}.optim, the optimizer that it is for")
    if "weight_decay" in optim_args:
        refuse(f"{ARGS}.optim_args", f"cannot set weight_decay; use {ARGS}.weight_decay")
    if knobs.momentum and knobs.optimizer != "sgd":
        refuse("hyperparameters.momentum", f"is for sgd; use {ARGS}.adam_beta1")
    if knobs.momentum and optim_args:
        refuse("hyperparameters.momentum", f"belongs in {ARGS}.optim_args, since the job has those")
