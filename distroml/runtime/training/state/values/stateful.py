"""Helpers for objects that have a ``state_dict``, such as optimizers."""

from __future__ import annotations

from torch import nn
from torch.optim import Optimizer


def has_state_dict(thing: object) -> bool:
    can = all(callable(getattr(thing, call, None)) for call in ("state_dict", "load_state_dict"))
    return can and not isinstance(thing, type)


def parameters_of(*optimizers: Optimizer) -> list[nn.Parameter]:
    """Return the parameters of all groups of these optimizers."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return [parameter for group in groups for parameter in group["params"]]
