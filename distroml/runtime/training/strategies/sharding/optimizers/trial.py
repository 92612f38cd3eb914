"""Classifies an optimizer by trial steps. Only jobs of the first arithmetic version use this."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX, STEP_PRE_HOOKS

TRIAL_SIDE = 32
"""Rows and columns of the matrices of a trial."""
TRIAL_STEPS = 8
TRIAL_LR = 0.01
TRIAL_SCALES = (1.0, 1e6)
"""The scale factors of the trial gradients. Gradient clipping shows only on large ones."""


def is_elementwise(optimizer: Optimizer, refusal: Callable[[object, str], Exception]) -> bool:
    """Return whether an optimizer is elementwise, by comparing trial steps on whole and on split matrices."""
    wraps = any(isinstance(value, Optimizer) for value in vars(optimizer).values())
    if wraps or not hasattr(optimizer, STEP_PRE_HOOKS):
        raise refusal(optimizer, "it wraps another optimizer, or is not a torch.optim.Optimizer")
    first, second = slice(0, TRIAL_SIDE), slice(TRIAL_SIDE, None)
    try:
        together = _trials(optimizer, [[first, second]])
        apart = _trials(optimizer, [[first], [second]])
        joined = _trials(optimizer, [[slice(None)]])
    except Exception as error:
        raise refusal(optimizer, f"its step fails on a part of a model ({error})") from error
    if not torch.equal(together, apart) or not together.any():
        raise refusal(
            optimizer, "its update of one parameter depends on the others, or on random numbers"
        )
    return torch.equal(together, joined)


def _trials(optimizer: Optimizer, ranks: Sequence[Sequence[slice]]) -> Tensor:
    return torch.cat([_trial(optimizer, ranks, scale) for scale in TRIAL_SCALES]).nan_to_num()


def _trial(optimizer: Optimizer, ranks: Sequence[Sequence[slice]], scale: float) -> Tensor:
    """Return the update of one test matrix per parameter group, when each of ``ranks`` optimizes its own rows."""
    generator = torch.Generator().manual_seed(0)
    shape = (len(optimizer.param_groups), 2 * TRIAL_SIDE, TRIAL_SIDE)
    device = parameters_of(optimizer)[0].device
    start = torch.randn(shape, generator=generator).to(device)
    weights, gradients, lasting = start.clone(), torch.empty_like(start), start.flip(-1)
    copies = []
    for slices in ranks:
        groups = [
            [_with_gradient(matrix[rows], gradient[rows]) for rows in slices]
            for matrix, gradient in zip(weights, gradients, strict=True)
        ]
        copies.append(_copy_for(optimizer, groups))
    for _ in range(TRIAL_STEPS):
        # Include a constant direction, since optimizers that adapt their rate do not respond to pure noise.
        torch.add(lasting, torch.randn(shape, generator=generator).to(device), out=gradients)
        gradients.mul_(scale)
        for duplicate in copies:
            duplicate.step()
    return weights - start


def _with_gradient(values: Tensor, gradient: Tensor) -> Tensor:
    parameter = torch.nn.Parameter(values)
    parameter.grad = gradient
    return parameter


def _copy_for(optimizer: Optimizer, groups: Sequence[list[Tensor]]) -> Optimizer:
    """Return a copy of ``optimizer`` for other parameters, without its hooks or its scheduler's ``step`` wrapper."""
    other = object.__new__(type(optimizer))
    shared: dict[int, Any] = {id(weight): weight for weight in parameters_of(optimizer)}
    for name, value in vars(optimizer).items():
        if name not in ("step", "state"):
            vars(other)[name] = {} if name.endswith(HOOKS_SUFFIX) else copy.deepcopy(value, shared)
    general = {key: value for key, value in optimizer.state.items() if not isinstance(key, Tensor)}
    other.state = defaultdict(dict, copy.deepcopy(general))
    for group, parameters in zip(other.param_groups, groups, strict=True):
        example = next(chain(group["params"], parameters))
        group["params"] = parameters
        if group.get("lr") is not None:  # a warm-up begins at 0
            group["lr"] = max(float(group["lr"]), TRIAL_LR)
        for parameter in parameters:
            vars(parameter).update(vars(example))
            for slot, value in optimizer.state.get(example, {}).items():
                by_element = isinstance(value, Tensor) and value.shape == example.shape
                initial = torch.zeros_like(parameter) if by_element else copy.deepcopy(value)
                other.state[parameter][slot] = initial
    return other
