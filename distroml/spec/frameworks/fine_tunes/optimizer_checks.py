"""Checks of a fine-tune's optimizer and learning rate schedule."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.fine_tunes.section import (
    Arguments,
    HuggingFace,
)

if TYPE_CHECKING:
    from distroml.spec import JobSpec

OPTIMIZERS: Final = {"adamw_torch_fused": "adamw", "adamw_torch": "adamw", "sgd": "sgd"}
SCHEDULES_WITHOUT_OPTIONS: Final = ("linear", "constant", "constant_with_warmup")


def check_optimization(spec: JobSpec, section: HuggingFace) -> None:
    args, knobs = section.args, spec.hyperparameters
    schedule = args.lr_scheduler_type
    if args.warmup_steps and schedule == "constant":
        refuse(f"{ARGS}.warmup_steps", "has no effect on 'constant'; use constant_with_warmup")
    if args.lr_scheduler_kwargs and schedule in SCHEDULES_WITHOUT_OPTIONS:
        refuse(f"{ARGS}.lr_scheduler_kwargs", f"has no effect on '{schedule}'")
    for name in ("adam_beta1", "adam_beta2", "adam_epsilon"):
        if knobs.optimizer == "sgd" and getattr(args, name) != getattr(Arguments(), name):
            refuse(f"{ARGS}.{name}", "has no effect on sgd")
    if knobs.momentum and knobs.optimizer != "sgd":
        refuse("hyperparameters.momentum", f"is for sgd; use {ARGS}.adam_beta1")
