"""Reads and restores the state of optimizers, also of those that wrap others."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from torch.optim import Optimizer

from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.step.optimizer_watch import parameters_of
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX

_OF_TORCH: Final = frozenset(("defaults", "param_groups", "step", "grad_scale", "found_inf"))
"""The attributes that torch, its schedulers and its scaler give to any optimizer, beside its hooks and its state."""


def optimizers_within(optimizers: Iterable[Any]) -> list[Optimizer]:
    """Return the optimizers of torch that make the updates: without the wrappers of frameworks, and with those that the user's own hold."""
    found = [*map(innermost, optimizers)]
    for one in found:
        if is_users_optimizer(one):
            found += (
                held for held in vars(one).values() if _is_optimizer(held) and held not in found
            )
    return found


def innermost(optimizer: Any) -> Optimizer:
    """Return the optimizer of torch within the wrappers of frameworks."""
    inner = optimizer
    while (inner := getattr(inner, "optimizer", None)) is not None:
        if isinstance(inner, Optimizer):
            optimizer = inner
    return optimizer


def states_of(optimizers: Sequence[Optimizer]) -> list[dict[str, Any]]:
    """Return each optimizer's ``state_dict``, in an order that does not depend on its history."""
    states = [one.state_dict() for one in optimizers]
    return [
        one | {"state": dict(sorted(one["state"].items()))} if "state" in one else one
        for one in states
    ]


def restore_optimizers(
    optimizers: Sequence[Optimizer], load: Callable[[], list[dict[str, Any]]]
) -> None:
    """Undo ``states_of``. ``load`` is called once the optimizers are empty, since a device has no room for two states."""
    # Loading replaces these containers, to which the script or a wrapper may refer.
    kept = [
        (one, vars(one)["param_groups"], vars(one)["state"])
        for one in optimizers
        if (loads_as_usual(one) or is_users_optimizer(one))
        and {"param_groups", "state"} <= vars(one).keys()
    ]
    for optimizer in filter(loads_as_usual, optimizers):
        optimizer.state.clear()
    for optimizer, saved in zip(optimizers, load(), strict=True):
        optimizer.load_state_dict(saved)
        if loads_as_usual(optimizer):
            # It has cast each tensor to its parameter's dtype, which rounds the float32 state of bfloat16 weights.
            parameters = parameters_of(optimizer)
            for index, slots in saved["state"].items():
                if isinstance(index, int):
                    optimizer.state[parameters[index]] = slots
    for optimizer, groups, state in kept:
        for old, new in [
            *zip(groups, optimizer.param_groups, strict=True),
            (state, optimizer.state),
        ]:
            if old is not new:
                old.clear()
                old.update(new)
        optimizer.param_groups, optimizer.state = groups, state


def loads_as_usual(optimizer: Optimizer) -> bool:
    """Whether ``load_state_dict`` replaces all of an optimizer's state, with copies on the device."""
    return type(optimizer).load_state_dict is Optimizer.load_state_dict


def is_users_optimizer(thing: object) -> bool:
    """Whether it is an optimizer whose class the user has written."""
    return _is_optimizer(thing) and info_of(type(thing)).is_users


def is_in_snapshot(owner: object, name: str) -> bool:
    """Whether an attribute belongs to a user's optimizer and is torch's or is restored here, unlike the optimizer's own variables."""
    if not is_users_optimizer(owner):
        return False
    value = vars(owner).get(name)
    if name == "state":
        return value is innermost(owner).state
    return name in _OF_TORCH or name.endswith(HOOKS_SUFFIX) or _is_optimizer(value)


def _is_optimizer(thing: object) -> bool:
    return issubclass(type(thing), Optimizer)  # ``isinstance`` may run the code of a lazy proxy
