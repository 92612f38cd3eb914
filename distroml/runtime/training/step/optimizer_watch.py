"""Observes optimizer steps, to clip gradients and to know when parameters may have changed."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from distroml.runtime.training.state.values.stateful import parameters_of

_in_thread = threading.local()
"""Per-thread state: the active ``watch``, and ``is_within``, which ``as_one_step`` sets."""


class OptimizerWatch:
    """Observes every optimizer step that this thread runs between ``begin`` and ``end``.

    Args:
        clip_norm: the norm to which each optimizer's gradients are clipped just before its step.
        device_type: the device type of the training step's autocast region. Optimizers run with autocast disabled.
        clipping: a replacement for ``clip``, for a rank that holds only part of the gradients.
    """

    def __init__(
        self,
        clip_norm: float | None = None,
        device_type: str = "cpu",
        clipping: Callable[[Iterable[nn.Parameter], float], Tensor] | None = None,
    ) -> None:
        self._clipping = clipping or clip
        self._clip_norm, self._device_type = clip_norm, device_type
        self._casting = False
        self.used: list[Optimizer] = []
        """The optimizers that have stepped since ``begin``."""
        self.idle: list[Optimizer] = []
        """The optimizers in ``used`` that had no gradients at all."""
        _hooks.add(self)

    def begin(self) -> None:
        """Start observing this thread's optimizers for a new training step."""
        _in_thread.watch = self
        self.used, self.idle = [], []

    def end(self) -> None:
        """Stop observing until the next ``begin``."""
        _in_thread.watch = None

    def close(self) -> None:
        """Stop watching."""
        if _current() is self:
            self.end()
        _hooks.discard(self)

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Clip the gradients and disable autocast before an optimizer steps.

        For a step with a closure, return replacement arguments that clip after the closure has run.
        """
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        self._casting = closure is None and torch.is_autocast_enabled(self._device_type)
        if closure is not None:  # a closure runs the model, so autocast stays on
            return args[:1], {"closure": partial(self._compute, optimizer, closure)}
        self._note(optimizer)
        if self._casting:
            torch.set_autocast_enabled(self._device_type, False)
        return None

    def _compute(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Any:
        with torch.enable_grad():
            loss = closure()
        self._prepare(optimizer)
        return loss

    def _note(self, optimizer: Optimizer) -> None:
        self.used.append(optimizer)
        if all(parameter.grad is None for parameter in parameters_of(optimizer)):
            self.idle.append(optimizer)
        else:
            self._prepare(optimizer)

    def _prepare(self, optimizer: Optimizer) -> None:
        if type(getattr(optimizer, "state", None)) is defaultdict:  # else it is sharded
            add_late_momenta(optimizer)
        if self._clip_norm is not None:
            # A GradScaler leaves it to some optimizers to undo its scale.
            scale = getattr(optimizer, "grad_scale", None)
            norm = self._clip_norm * (1.0 if scale is None else float(scale))
            self._clipping(parameters_of(optimizer), norm)

    def after_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        """Record that ``optimizer`` has stepped, and restore autocast."""
        if not any(other is optimizer for other in self.used):
            self.used.append(optimizer)
        if self._casting:
            torch.set_autocast_enabled(self._device_type, True)
            torch.clear_autocast_cache()  # the cache holds casts of the old weights


def _current() -> OptimizerWatch | None:
    return getattr(_in_thread, "watch", None)


class _GlobalHooks:
    """A single pair of global optimizer hooks that all ``OptimizerWatch`` objects share.

    Torch fails an optimizer step during which another thread adds or removes a global hook.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._watches: set[OptimizerWatch] = set()
        self._registered = ExitStack()

    def add(self, watch: OptimizerWatch) -> None:
        with self._lock:
            if not self._watches:
                self._registered.enter_context(register_optimizer_step_pre_hook(self._before))
                self._registered.enter_context(register_optimizer_step_post_hook(self._after))
            self._watches.add(watch)

    def discard(self, watch: OptimizerWatch) -> None:
        with self._lock:
            self._watches.discard(watch)
            if not self._watches:
                self._registered.close()

    @staticmethod
    def _before(*step: Any) -> Any:
        return watch.before_step(*step) if (watch := _current()) else None

    @staticmethod
    def _after(*step: Any) -> None:
        if watch := _current():
            watch.after_step(*step)


_hooks = _GlobalHooks()


@contextmanager
def as_one_step(optimizer: Optimizer, *, is_seen: bool) -> Iterator[None]:
    """Treat the steps of the optimizers inside ``optimizer`` as a single step.

    The inner steps are not observed, because each has only some of the gradients and must not clip them.

    Args:
        is_seen: whether torch's hooks report the step of ``optimizer`` itself.
    """
    watch = _current()
    if watch and not is_seen:
        watch.before_step(optimizer, (optimizer,), {})
    _in_thread.watch, _in_thread.is_within = None, True
    try:
        yield
    finally:
        _in_thread.watch, _in_thread.is_within = watch, False
    if watch and not is_seen:
        watch.after_step(optimizer, (optimizer,), {})


def is_within_step() -> bool:
    """Return whether this thread is inside ``as_one_step``."""
    return getattr(_in_thread, "is_within", False)


def clip(parameters: Iterable[nn.Parameter], norm: float) -> Tensor:
    """Scale the gradients of ``parameters`` so that their norm is at most ``norm``. Returns the
    norm before clipping."""
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    total = norm_of(gradients)
    share = clip_factor(total, norm)
    for gradient in gradients:
        gradient.mul_(share.to(gradient.device))
    return total


def clip_factor(total: Tensor, norm: float) -> Tensor:
    """Return the factor that scales gradients with the norm ``total`` to at most ``norm``."""
    return (norm / (total + 1e-6)).clamp(max=1.0)


def norm_of(gradients: Iterable[Tensor]) -> Tensor:
    """Return the total L2 norm of ``gradients``, which may be sparse."""
    dense = [
        gradient.coalesce().values() if gradient.is_sparse else gradient for gradient in gradients
    ]
    total: Tensor = nn.utils.get_total_norm(dense)
    return total


def add_late_momenta(optimizer: Optimizer) -> None:
    """Give fused SGD a momentum for each parameter whose first gradient comes later than the others'.

    The fused kernel takes all momenta or none. Its next step updates those parameters exactly as a first step would.
    """
    if type(optimizer) is not SGD:
        return
    state = optimizer.state
    for group in optimizer.param_groups:
        if group["fused"] and group["momentum"] and not group["dampening"]:
            moving = [parameter for parameter in group["params"] if parameter.grad is not None]
            late = [
                parameter
                for parameter in moving
                if state.get(parameter, {}).get("momentum_buffer") is None
            ]
            for parameter in late if len(late) < len(moving) else ():
                # Adding -0.0 changes no bit, not even the sign of a zero.
                state[parameter]["momentum_buffer"] = torch.full_like(parameter, -0.0)
