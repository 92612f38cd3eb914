"""Builds the optimizer and learning rate scheduler that Transformers' Trainer would use for the same arguments."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from transformers.optimization import get_scheduler
from transformers.trainer_pt_utils import get_parameter_names

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.huggingface.optimizers import factory
from distroml.spec import Hyperparameters
from distroml.spec.frameworks.fine_tunes.fields import ARGS
from distroml.spec.frameworks.fine_tunes.optimizer_checks import TORCH_OPTIMIZERS
from distroml.spec.frameworks.fine_tunes.schedule import warmup_steps
from distroml.spec.frameworks.huggingface_section import Arguments

_NOT_DECAYED: Final = [r"bias", r"layernorm", r"rmsnorm", r"(?:^|\.)norm(?:$|\.)", r"_norm(?:$|\.)"]
"""Name patterns exempt from weight decay. They match Trainer's, which takes seconds to import."""


def optimizer_for(model: nn.Module, knobs: Hyperparameters, args: Arguments) -> Optimizer:
    """Build the job's optimizer. Biases and the weights of norms do not decay."""
    decayed = set(get_parameter_names(model, [nn.LayerNorm], _NOT_DECAYED))
    trained = [
        (name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad
    ]
    groups = [
        {"params": members, "weight_decay": knobs.weight_decay if decays else 0.0}
        for decays in (True, False)
        if (members := [parameter for name, parameter in trained if (name in decayed) == decays])
    ]
    if args.optim not in TORCH_OPTIMIZERS or args.optim_args or args.optim_target_modules:
        optimizer = factory.build(model, groups, knobs, args)
        if hasattr(optimizer, "train"):  # schedule-free optimizers begin in evaluation mode
            optimizer.train()
        return optimizer
    # The factory would build the same, but importing it adds seconds to each recovery.
    if knobs.optimizer == "sgd":
        return torch.optim.SGD(groups, knobs.lr, momentum=knobs.momentum)
    kind = torch.optim.Adam if knobs.optimizer == "adam" else torch.optim.AdamW
    betas = args.adam_beta1, args.adam_beta2
    return kind(groups, knobs.lr, betas, args.adam_epsilon, fused=args.optim != "adamw_torch")


def schedule_for(optimizer: Optimizer, args: Arguments, steps: int) -> Any:
    """Build the learning rate scheduler for ``steps`` steps. Raise ``InvalidSpec`` for invalid ``lr_scheduler_kwargs``."""
    count = warmup_steps(args, steps)
    try:
        return get_scheduler(
            args.lr_scheduler_type, optimizer, count, steps, dict(args.lr_scheduler_kwargs)
        )
    except (TypeError, ValueError) as error:
        field = f"{ARGS}.lr_scheduler_kwargs"
        raise InvalidSpec(
            f"{field} do not fit '{args.lr_scheduler_type}': {error}", field=field
        ) from None
