"""Finds out how much an optimizer must see at once: one element, one parameter, or the whole model."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor, optim
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.training.optimizer_watch import parameters_of
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX, STEP_PRE_HOOKS

ELEMENTWISE = (
    optim.ASGD, optim.Adadelta, optim.Adagrad, optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam,
    optim.RMSprop, optim.Rprop, optim.SGD,
)  # fmt: skip
"""These need no trial, and keep nothing but tensors for a parameter."""
BY_PARAMETER = (optim.Adafactor, optim.Muon, optim.SparseAdam)
TRIAL_SIDE = 32
"""Rows and columns of the matrices of a trial."""
TRIAL_STEPS = 8
TRIAL_LR = 0.01
TRIAL_SCALES = (1.0, 1e6)
"""Of the gradients. An optimizer that clips them shows that only on large ones."""


def is_known(optimizer: Optimizer) -> bool:
    """Whether it is one of torch's own elementwise optimizers."""
    return type(optimizer) in ELEMENTWISE


def needing_whole(optimizers: Mapping[str, Optimizer], named: Mapping[str, Tensor]) -> set[str]:
    """The names of the parameters that their optimizers can only update uncut.

    Raises:
        DistroMLError: an optimizer cannot update some parameters without the others.
    """
    whole = {
        id(parameter)
        for optimizer in optimizers.values()
        if not _is_elementwise(optimizer)
        for parameter in parameters_of(optimizer)
    }
    return {name for name, parameter in named.items() if id(parameter) in whole}


def better_whole(optimizers: Mapping[str, Optimizer], named: Mapping[str, Tensor]) -> set[str]:
    """The names of the parameters whose updates might have other bits if they were cut."""
    whole: set[Tensor] = set()
    for optimizer in optimizers.values():
        if not is_known(optimizer):
            whole.update(parameters_of(optimizer))
        elif isinstance(optimizer, optim.SGD):  # its fused kernel, in half precision
            whole.update(one for one in parameters_of(optimizer) if one.element_size() == 2)
    return {name for name, parameter in named.items() if parameter in whole}


def refusal(optimizer: object, reason: str) -> DistroMLError:
    """The error for an optimizer that cannot work on pieces."""
    return DistroMLError(
        f"The state of the optimizer {type(optimizer).__name__} cannot be sharded: {reason}. Use another optimizer, or "
        "distributed.strategy: data_parallel."
    )


def _is_elementwise(optimizer: Optimizer) -> bool:
    """Optimizers do not say so. Copies of this one take a few steps on small matrices, whole and in parts."""
    if is_known(optimizer):
        return True
    if type(optimizer) in BY_PARAMETER:
        return False
    wraps = any(isinstance(one, Optimizer) for one in vars(optimizer).values())
    if wraps or not hasattr(optimizer, STEP_PRE_HOOKS):
        raise refusal(optimizer, "it wraps another optimizer, or is no torch.optim.Optimizer")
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
    """How far one matrix for each parameter group moves if each of ``ranks`` has these rows of it as its parameters."""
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
        # With a lasting direction: optimizers that adapt their rate do not respond to noise.
        torch.add(lasting, torch.randn(shape, generator=generator).to(device), out=gradients)
        gradients.mul_(scale)
        for one in copies:
            one.step()
    return weights - start


def _with_gradient(values: Tensor, gradient: Tensor) -> Tensor:
    parameter = torch.nn.Parameter(values)
    parameter.grad = gradient
    return parameter


def _copy_for(optimizer: Optimizer, groups: Sequence[list[Tensor]]) -> Optimizer:
    """An optimizer like this one for other parameters, without its hooks and its scheduler's wrapper of ``step``."""
    other = object.__new__(type(optimizer))
    shared: dict[int, Any] = {id(one): one for one in parameters_of(optimizer)}
    for name, value in vars(optimizer).items():
        if name not in ("step", "state"):
            vars(other)[name] = {} if name.endswith(HOOKS_SUFFIX) else copy.deepcopy(value, shared)
    general = {key: one for key, one in optimizer.state.items() if not isinstance(key, Tensor)}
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
                made = torch.zeros_like(parameter) if by_element else copy.deepcopy(value)
                other.state[parameter][slot] = made
    return other
