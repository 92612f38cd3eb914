"""Optimizer hooks that run around the update itself, and before any other use of the optimizer's state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.stateful import parameters_of

_watching: dict[int, UpdateHooks] = {}
"""The hooks of the optimizers whose state is being watched, by the optimizer's ``id``."""


def why_not_skippable(optimizers: Sequence[Optimizer]) -> str:
    """Return why a replacement process could not adopt a survivor's update instead of computing it; empty if it could.

    Torch's optimizers change only parameters and ``state``, and do nothing without gradients. Other optimizers may do
    more.
    """
    if len(optimizers) != 1:
        return f"it has {len(optimizers)} optimizers"
    optimizer_type = type(optimizers[0])
    if (
        getattr(torch.optim, optimizer_type.__name__, None) is not optimizer_type
        or optimizer_type is LBFGS
    ):
        return f"its optimizer is {optimizer_type.__name__}"
    return ""


class Listener(Protocol):
    def before_update(self) -> None: ...
    def after_update(self) -> None: ...
    def before_use_of_state(self) -> None: ...


class UpdateHooks:
    """Hooks that call a listener around each optimizer update, inside all other hooks and after the closure.

    A compiled step does not call the listener.
    """

    def __init__(self, optimizer: Optimizer, listener: Listener) -> None:
        self._optimizer, self._listener = optimizer, listener
        self._pre_hook = optimizer.register_step_pre_hook(self._enter)
        self._post_hook = optimizer.register_step_post_hook(self._exit)
        self._hidden: list[tuple[Tensor, Tensor | None]] = []
        self._state: object = None

    def move_inwards(self) -> None:
        """Reorder the optimizer's hooks so that these run closest to the update."""
        torch_compat.step_pre_hooks(self._optimizer).move_to_end(self._pre_hook.id)
        torch_compat.step_post_hooks(self._optimizer).move_to_end(self._post_hook.id, last=False)

    def skip_update(self) -> None:
        """Make the update that is about to begin do nothing, by hiding the gradients from it."""
        self._hidden = [(weight, weight.grad) for weight in parameters_of(self._optimizer)]
        for weight, _ in self._hidden:
            weight.grad = None

    def watch_state(self) -> None:
        """Report the script's first use of ``optimizer.state`` between now and the update."""
        optimizer_type: Any = type(self._optimizer)
        if "state" not in vars(optimizer_type):
            optimizer_type.state = _StateAttribute()
        _watching[id(self._optimizer)] = self
        self._state = vars(self._optimizer).pop("state")

    def unwatch_state(self, *, is_used: bool = False) -> None:
        """Restore ``optimizer.state``, unless the script has assigned a new value, which counts as a use."""
        if id(self._optimizer) not in _watching:
            return
        is_replaced = vars(self._optimizer).setdefault("state", self._state) is not self._state
        self._state = None
        _watching.pop(id(self._optimizer), None)
        if is_used or is_replaced:
            self._listener.before_use_of_state()

    def _enter(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if torch.compiler.is_compiling():
            return None
        closure = arguments[1] if len(arguments) > 1 else named.get("closure")

        def run_closure() -> object:
            loss = None if closure is None else closure()
            self.unwatch_state()
            self._listener.before_update()
            return loss

        if closure is None:
            run_closure()
            return None
        return arguments[:1], named | {"closure": run_closure}

    def _exit(self, *_: object) -> None:
        if torch.compiler.is_compiling():
            return
        while self._hidden:
            weight, gradient = self._hidden.pop()
            weight.grad = gradient
        self._listener.after_update()


class _StateAttribute:
    """A descriptor that intercepts ``state`` on a watched optimizer, whose instance attribute is removed."""

    def __get__(self, optimizer: Optimizer | None, owner: type | None = None) -> Any:
        if optimizer is None or (hooks := _watching.get(id(optimizer))) is None:
            raise AttributeError("state")  # Python tries a wrapper's ``__getattr__`` next
        hooks.unwatch_state(is_used=True)
        return vars(optimizer)["state"]
