"""Stops code that uses gradients, weights or optimizer state of which this rank has only a part."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from distroml.errors import DistroMLError
from distroml.runtime.training.torch_compat import (
    FOREACH_ZERO,
    NO_TORCH_FUNCTION,
    VERSION,
    has_storage,
    make_wrapper_subclass,
    storage_id,
    tree_leaves,
)

_WITHOUT_VALUES = frozenset(
    (
        "__hash__", "__len__", VERSION, "data_ptr", "device", "dim", "dtype", "element_size", "empty_like", "grad",
        "is_complex", "is_cuda", "is_floating_point", "is_leaf", "is_sparse", "layout", "nbytes", "ndim", "numel", "ones_like",
        "randn_like", "register_hook", "register_post_accumulate_grad_hook", "requires_grad", "requires_grad_", "shape",
        "size", "stride", "zeros_like",
    )
)  # fmt: skip
"""Functions and properties that neither read nor change a tensor's elements."""


class ShardedGradient(Tensor):
    """A placeholder ``grad`` for a sharded gradient. It has no memory and supports only zeroing."""

    refusal: str
    is_zeroed = False
    __torch_function__ = NO_TORCH_FUNCTION

    @classmethod
    def of(cls, parameter: Tensor, refusal: str) -> ShardedGradient:
        """Create a placeholder for ``parameter`` that raises an error with the message ``refusal`` when used."""
        placeholder: ShardedGradient = make_wrapper_subclass(
            cls, parameter.shape, dtype=parameter.dtype, device=parameter.device
        )
        placeholder.refusal = refusal
        return placeholder

    def __repr__(self) -> str:
        return f"ShardedGradient(shape={list(self.shape)})"

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.zero_.default:
            args[0].is_zeroed = True
            return args[0]
        if func is FOREACH_ZERO:
            for gradient in args[0]:
                gradient.zero_()
            return None
        used = (argument for argument in tree_leaves((args, kwargs)) if isinstance(argument, cls))
        raise DistroMLError(next(used).refusal)


class WeightGuard(TorchFunctionMode):
    """A thread-local guard that raises when code uses the values of sharded parameters or of their views.

    Args:
        refusal: returns the error message for a parameter name.
        fetch: called first with the accessed tensor. It returns True if it has gathered all parameters.
    """

    def __init__(
        self, refusal: Callable[[str], str], fetch: Callable[[Tensor], bool] = lambda _: False
    ) -> None:
        super().__init__()
        self._refusal, self._fetch = refusal, fetch
        self._names: dict[int, str] | None = None

    def protect(self, parameters: Mapping[str, Tensor]) -> None:
        """Start guarding ``parameters``, replacing any previously guarded ones."""
        self.lift()
        self._names = {_storage_of(parameter): name for name, parameter in parameters.items()}
        self.__enter__()

    def lift(self) -> None:
        """Stop guarding all parameters."""
        if self._names is not None:
            self._names = None
            self.__exit__(None, None, None)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self._names and uses_values(func):
            for argument in tree_leaves((args, kwargs)):
                if isinstance(argument, Tensor) and (
                    name := self._names.get(_storage_of(argument))
                ):
                    if not self._fetch(argument):
                        raise DistroMLError(self._refusal(name))
                    self._names = {}
                    break
        return func(*args, **kwargs or {})


def uses_values(func: Any) -> bool:
    """Return whether a function that ``__torch_function__`` is given may read or change a tensor's elements."""
    called = getattr(func, "__name__", "")
    if called in ("__get__", "__set__", "__delete__"):
        called = getattr(func.__self__, "__name__", "")
    return called not in _WITHOUT_VALUES


def _storage_of(tensor: Tensor) -> int:
    return storage_id(tensor.untyped_storage()) if has_storage(tensor) else id(tensor)


class ShardedSlots(defaultdict[Any, Any]):
    """An optimizer ``state`` keyed by parameter shards, which raises if a whole sharded parameter is looked up."""

    def __init__(self, sharded: Container[Any], entries: Iterable[tuple[Any, Any]]) -> None:
        super().__init__(dict, entries)
        self._sharded = sharded

    def __setitem__(self, key: Any, slots: Any) -> None:
        super().__setitem__(self._checked(key), slots)

    def __missing__(self, key: Any) -> Any:
        # Recent Pythons store the default without calling ``__setitem__``.
        return super().__missing__(self._checked(key))

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(self._checked(key))

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(self._checked(key), default)

    def pop(self, key: Any, *default: Any) -> Any:
        return super().pop(self._checked(key), *default)

    def _checked(self, key: Any) -> Any:
        if key in self._sharded:
            raise state_is_sharded("optimizer.state[parameter]")
        return key


def state_is_sharded(used: str) -> DistroMLError:
    """Return the error for code that needs a sharded optimizer's whole state. ``used`` names the offending expression."""
    return DistroMLError(
        f"{used} cannot be used: each worker has only a part of the optimizer's state. Checkpoints have all of it; if the "
        "training itself needs it, use distributed.strategy: data_parallel."
    )
