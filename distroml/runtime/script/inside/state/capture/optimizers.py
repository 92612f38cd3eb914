"""Reads and restores the state of optimizers, also of those that wrap others."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from torch.optim import Optimizer

from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX

_OF_TORCH: Final = frozenset(("defaults", "param_groups", "step", "grad_scale", "found_inf"))
"""The attributes that torch, its schedulers and its scaler give to any optimizer, beside its hooks and its state."""
_ORDER: Final = "#order"
"""The key for the order in which parameters have got their state, on which the bytes of a script's saves depend."""


def optimizers_within(optimizers: Iterable[Any]) -> list[Optimizer]:
    """Return the underlying torch optimizers: unwrapped, and including those nested in user-defined ones."""
    unwrapped = [*map(innermost, optimizers)]
    for optimizer in unwrapped:
        if is_users_optimizer(optimizer):
            unwrapped += (
                held
                for held in vars(optimizer).values()
                if _is_optimizer(held) and held not in unwrapped
            )
    return unwrapped


def innermost(optimizer: Any) -> Optimizer:
    """Return the optimizer of torch within the wrappers of frameworks."""
    inner = optimizer
    while (inner := getattr(inner, "optimizer", None)) is not None:
        if isinstance(inner, Optimizer):
            optimizer = inner
    return optimizer


def states_of(optimizers: Sequence[Optimizer]) -> list[dict[str, Any]]:
    """Return each optimizer's ``state_dict``, with its tensors in an order that does not depend on its history."""
    return [_sorted(optimizer.state_dict()) for optimizer in optimizers]


def _sorted(state: dict[str, Any]) -> dict[str, Any]:
    if "state" not in state or (order := [*state["state"]]) == sorted(order):
        return state
    return state | {"state": dict(sorted(state["state"].items())), _ORDER: order}


def restore_optimizers(
    optimizers: Sequence[Optimizer], load: Callable[[], list[dict[str, Any]]]
) -> None:
    """Load the state dicts that ``load`` returns, in the format of ``states_of``, into the optimizers.

    ``load`` is called after the old state is cleared, because a device has no room for both.
    """
    # Loading replaces these containers, to which the script or a wrapper may refer.
    containers = [
        (optimizer, vars(optimizer)["param_groups"], vars(optimizer)["state"])
        for optimizer in optimizers
        if (loads_as_usual(optimizer) or is_users_optimizer(optimizer))
        and {"param_groups", "state"} <= vars(optimizer).keys()
    ]
    for optimizer in filter(loads_as_usual, optimizers):
        optimizer.state.clear()
    for optimizer, saved in zip(optimizers, load(), strict=True):
        if _ORDER in saved:
            saved["state"] = {index: saved["state"][index] for index in saved.pop(_ORDER)}
        optimizer.load_state_dict(saved)
        if loads_as_usual(optimizer):
            # Torch has cast each tensor to its parameter's dtype, which rounds the float32 state of bfloat16 weights.
            parameters = parameters_of(optimizer)
            for index, slots in saved["state"].items():
                if isinstance(index, int):
                    optimizer.state[parameters[index]] = slots
    for optimizer, groups, state in containers:
        for old, new in [
            *zip(groups, optimizer.param_groups, strict=True),
            (state, optimizer.state),
        ]:
            if old is not new:
                old.clear()
                old.update(new)
        optimizer.param_groups, optimizer.state = groups, state


def loads_as_usual(optimizer: Optimizer) -> bool:
    """Return whether an optimizer uses torch's own ``load_state_dict``, which replaces all of its state."""
    return type(optimizer).load_state_dict is Optimizer.load_state_dict


def is_users_optimizer(obj: object) -> bool:
    """Return whether an object is an optimizer of a user-defined class."""
    return _is_optimizer(obj) and info_of(type(obj)).is_users


def is_in_snapshot(owner: object, name: str) -> bool:
    """Return whether an attribute of a user-defined optimizer is managed by torch or restored by this module."""
    if not is_users_optimizer(owner):
        return False
    value = vars(owner).get(name)
    if name == "state":
        return value is innermost(owner).state
    return name in _OF_TORCH or name.endswith(HOOKS_SUFFIX) or _is_optimizer(value)


def _is_optimizer(obj: object) -> bool:
    return issubclass(type(obj), Optimizer)  # ``isinstance`` may run the code of a lazy proxy
