"""Frees autocast's half-precision copies of an FSDP unit's weights together with the weights.

Autocast caches each copy until its region ends, and autograd saves it for the backward pass, so a rank would hold the
whole model in half precision. Clearing the cache frees nothing that autograd has saved, and changes how the gradient of
a weight that is used twice is rounded. So the copies stay the same tensor objects, and only their storage is freed and
reallocated.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage, nn

from distroml.runtime.training.communication.device import allocate
from distroml.runtime.training.torch_compat import (
    DisableTorchDispatch,
    TorchDispatchMode,
    has_storage,
)

MIN_ELEMENTS = 65_536
"""The smallest parameter whose copy is tracked. A smaller one is not worth the time to find it."""


class Casts:
    """Tracks autocast's copies of one FSDP unit's parameters, for as long as autocast or autograd refers to them."""

    def __init__(self, parameters: Mapping[str, nn.Parameter]) -> None:
        self._parameters = {
            name: parameter
            for name, parameter in parameters.items()
            if parameter.numel() >= MIN_ELEMENTS
        }
        self._known: WeakKeyDictionary[UntypedStorage, tuple[str, Tensor]] = WeakKeyDictionary()
        """The memory of each copy, with its parameter's name and its form on the meta device."""

    def find(self) -> None:
        """Start tracking the half-precision copies that autocast cached in the forward pass that has just run."""
        for name, parameter in self._parameters.items():
            if (cast := _cached_cast(parameter)) is not None:
                with DisableTorchDispatch():
                    form = torch.empty_like(cast, device="meta")
                self._known[cast.untyped_storage()] = name, form

    def contains(self, value: object) -> bool:
        """Return whether ``value`` is a tensor whose memory ``free`` would release."""
        return (
            isinstance(value, Tensor)
            and has_storage(value)
            and value.untyped_storage() in self._known
        )

    def free(self) -> None:
        for storage in self._known:
            storage.resize_(0)

    def refill(self, weights: Mapping[str, Tensor]) -> None:
        """Reallocate the freed half-precision copies, and fill them from the gathered ``weights``."""
        for storage, (name, form) in self._known.items():
            if not storage.nbytes():
                allocate(storage, form.nbytes)
                # Write through an alias, or autograd would detect a change to a saved tensor.
                alias = torch.empty(0, dtype=form.dtype, device=storage.device)
                alias.set_(storage, 0, form.shape, form.stride()).copy_(weights[name])

    def forget(self) -> None:
        """Keep autocast from handing out the freed copies, once the passes are over."""
        if self._known:
            torch.clear_autocast_cache()
            self._known.clear()


class _Intercepted(Exception):
    """Carries the first operand of an operator that was about to run."""


class _Intercept(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise _Intercepted(args[0])


def _cached_cast(parameter: nn.Parameter) -> Tensor | None:
    """Return autocast's cached copy of a parameter, or None.

    Torch has no API for this. So the function starts a matrix product and intercepts its first operator, whose operand
    is either the cached copy or, for a new cast, the parameter itself.
    """
    is_cacheable = parameter.requires_grad and parameter.dtype == torch.float32
    if not (is_cacheable and torch.is_autocast_enabled(parameter.device.type)):
        return None
    operand: Tensor = parameter
    try:
        with torch.no_grad(), _Intercept():
            torch.mm(parameter, parameter)
    except _Intercepted as intercepted:
        (operand,) = intercepted.args
    return None if operand.dtype == parameter.dtype else operand
