"""Notices optimizers at work: which gradients have been used, and whether parameters may have moved."""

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

_in_thread = threading.local()
"""Its ``watch`` is the one that sees this thread's optimizers; for ``is_within`` see ``as_one_step``."""


class OptimizerWatch:
    """Sees every ``step`` of every optimizer that this thread calls between ``begin`` and ``end``.

    Args:
        clip_norm: the gradients of each optimizer are clipped to this norm just before it uses them.
        device_type: of the autocast region in which a training step runs; an optimizer computes outside of it.
        clipping: in place of ``clip``, where this rank has only a part of the gradients.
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
        """Optimizers that made a step since ``begin``."""
        self.idle: list[Optimizer] = []
        """Those of them that had no gradient at all."""
        _hooks.add(self)

    def begin(self) -> None:
        """A training step begins in this thread."""
        _in_thread.watch = self
        self.used, self.idle = [], []

    def end(self) -> None:
        """The training step is over."""
        _in_thread.watch = None

    def close(self) -> None:
        """Stop watching."""
        if _current() is self:
            self.end()
        _hooks.discard(self)

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """What it returns takes the place of the step's arguments."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        self._casting = closure is None and torch.is_autocast_enabled(self._device_type)
        if closure is not None:  # it computes the gradients, and the model as the step did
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
        """The optimizer has made its step."""
        if not any(one is optimizer for one in self.used):
            self.used.append(optimizer)
        if self._casting:
            torch.set_autocast_enabled(self._device_type, True)
            torch.clear_autocast_cache()  # it holds the weights as they were


def _current() -> OptimizerWatch | None:
    return getattr(_in_thread, "watch", None)


class _GlobalHooks:
    """One pair of torch's hooks for all watches: torch fails a step during which another thread adds or removes one."""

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
    """Meanwhile the steps of inner optimizers are not watched: they have only some of the gradients, and must not clip them.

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
    """Whether this thread is within ``as_one_step``."""
    return getattr(_in_thread, "is_within", False)


def clip(parameters: Iterable[nn.Parameter], norm: float) -> Tensor:
    """Scale the gradients of ``parameters`` so that their norm is at most ``norm``. Returns the
    norm before clipping."""
    gradients = [one.grad for one in parameters if one.grad is not None]
    total = norm_of(gradients)
    share = clip_factor(total, norm)
    for gradient in gradients:
        gradient.mul_(share.to(gradient.device))
    return total


def clip_factor(total: Tensor, norm: float) -> Tensor:
    """The factor that scales gradients of the norm ``total`` down to ``norm``."""
    return (norm / (total + 1e-6)).clamp(max=1.0)


def norm_of(gradients: Iterable[Tensor]) -> Tensor:
    """The norm of all of them together, sparse ones too."""
    dense = [one.coalesce().values() if one.is_sparse else one for one in gradients]
    total: Tensor = nn.utils.get_total_norm(dense)
    return total


def parameters_of(*optimizers: Optimizer) -> list[nn.Parameter]:
    """Return the parameters of all groups of these optimizers."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return [parameter for group in groups for parameter in group["params"]]


def add_late_momenta(optimizer: Optimizer) -> None:
    """Give fused SGD a momentum for each parameter whose first gradient comes later than the others'.

    The fused kernel takes all momenta or none. Its next step updates those parameters exactly as a first step would.
    """
    if type(optimizer) is not SGD:
        return
    state = optimizer.state
    for group in optimizer.param_groups:
        if group["fused"] and group["momentum"] and not group["dampening"]:
            moving = [one for one in group["params"] if one.grad is not None]
            late = [one for one in moving if state.get(one, {}).get("momentum_buffer") is None]
            for parameter in late if len(late) < len(moving) else ():
                # Adding -0.0 changes no bit, not even the sign of a zero.
                state[parameter]["momentum_buffer"] = torch.full_like(parameter, -0.0)
