"""Reads a ``GradScaler`` without waiting for its device, from which its ``state_dict`` fetches two numbers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from operator import methodcaller
from typing import Any, Final

from torch import Tensor
from torch.amp import GradScaler

from distroml.runtime.training import torch_compat

_OF_PLUGINS: Final = ".plugins.precision."
"""In the name of Lightning's modules whose plugins pass their scaler's state on as their own."""
_is_for_pickle = ContextVar("is_for_pickle", default=False)


class _Number:
    """A tensor with one element, which is unpickled as a number."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor

    def __reduce__(self) -> Any:
        return methodcaller("item"), (self._tensor,)


@contextmanager
def for_pickle() -> Iterator[None]:
    """Promise that the states which the block reads are used only through a pickle that keeps its tensors apart."""
    token = _is_for_pickle.set(True)
    try:
        yield
    finally:
        _is_for_pickle.reset(token)


def state_of(stateful: Any) -> Any:
    """Return the ``state_dict`` of any object, or ``unread_state`` if it has one."""
    return unread_state(stateful) or stateful.state_dict()


def unread_state(stateful: object) -> dict[str, Any] | None:
    """Return what unpickles as the ``state_dict`` of a scaler on a device. Return None outside of ``for_pickle``."""
    if not _is_for_pickle.get():
        return None
    read = getattr(type(stateful), "state_dict", None)
    scaler = vars(stateful).get("scaler") if _is_of_plugin(read) else stateful
    kind: Any = type(scaler)
    if not issubclass(kind, GradScaler) or (kind.state_dict, kind.get_scale) != (
        GradScaler.state_dict,
        GradScaler.get_scale,
    ):
        return None
    names = {"scale": torch_compat.SCALE, torch_compat.GROWTH_TRACKER: torch_compat.GROWTH_TRACKER}
    tensors = {key: vars(scaler).get(name) for key, name in names.items()}
    if not all(isinstance(tensor, Tensor) and not tensor.is_cpu for tensor in tensors.values()):
        return None
    unused = object.__new__(kind)  # ``copy`` would fetch the numbers too
    vars(unused).update(vars(scaler) | dict.fromkeys(names.values()))
    if not (state := unused.state_dict()).keys() >= names.keys():
        return None
    return {**state, **{key: _Number(vars(scaler)[name]) for key, name in names.items()}}


def _is_of_plugin(method: object) -> bool:
    module = getattr(method, "__module__", None) or ""
    return "lightning" in module.partition(".")[0] and _OF_PLUGINS in module
