"""Temporarily replaces a module's ``forward`` while preserving its signature for introspection.

Models choose the arguments for a layer by its signature, and so do ``generate`` and ``Trainer`` of transformers.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn


@contextmanager
def forwarding(module: nn.Module, call: Callable[..., Any]) -> Iterator[None]:
    """Redirect calls of ``module`` to ``call`` within the context."""
    own = vars(module).get("forward")
    vars(module)["forward"] = _Forward(module.forward, call)
    try:
        yield
    finally:
        del vars(module)["forward"]
        if own is not None:
            vars(module)["forward"] = own


def is_forwarded(owner: object) -> bool:
    """Return whether this is a module whose ``forward`` is replaced at present."""
    return issubclass(type(owner), nn.Module) and type(vars(owner).get("forward")) is _Forward


class _Forward:
    """A callable proxy that, unlike ``functools.wraps``, also exposes ``__code__``, ``__func__`` and ``__self__``."""

    def __init__(self, original: Callable[..., Any], call: Callable[..., Any]) -> None:
        self.__wrapped__, self.__doc__, self._call = original, original.__doc__, call

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._call(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __deepcopy__(self, memo: dict[int, Any]) -> _Forward:
        return _Forward(copy.deepcopy(self.__wrapped__, memo), copy.deepcopy(self._call, memo))
