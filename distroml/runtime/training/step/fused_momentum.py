"""Lets torch's fused SGD continue when a parameter gets its first gradient later than others: it takes all momenta or none."""

from __future__ import annotations

import torch
from torch.optim import SGD, Optimizer

SLOT = "momentum_buffer"


def add_late_momenta(optimizer: Optimizer) -> None:
    """Before a step, which then updates those parameters exactly as a first step would."""
    if type(optimizer) is not SGD:
        return
    state = optimizer.state
    for group in optimizer.param_groups:
        if group["fused"] and group["momentum"] and not group["dampening"]:
            moving = [one for one in group["params"] if one.grad is not None]
            late = [one for one in moving if state.get(one, {}).get(SLOT) is None]
            for parameter in late if len(late) < len(moving) else ():
                # Adding -0.0 changes no bit, not even the sign of a zero.
                state[parameter][SLOT] = torch.full_like(parameter, -0.0)
