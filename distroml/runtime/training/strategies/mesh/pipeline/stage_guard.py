"""Raises an error if a parameter is used outside its stage, whether or not this rank happens to have its values."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, cast

from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state.guards import uses_values
from distroml.runtime.training.torch_compat import DisableTorchFunctionSubclass, tree_leaves

MAX_CLASSES = 4096


def elsewhere(name: str) -> type[nn.Parameter]:
    """Return a ``Parameter`` subclass that rejects any use of the values of ``name``, at no cost to other tensors."""
    return type("Parameter", (_GuardedParameter,), {"path": name})


class _GuardedParameter(nn.Parameter):
    path: str

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if uses_values(func):
            used = next(
                leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, _GuardedParameter)
            )
            raise DistroMLError(
                f"The parameter '{used.path}' is used outside of its layer's forward pass in a call of the model, but other workers "
                "have its values. Call the model itself, not a part of it. Each layer of pipeline_layers must have all that it "
                "uses among its modules, and those of tensor_plan must be called. Or use the strategy zero."
            )
        with DisableTorchFunctionSubclass():
            return func(*args, **kwargs or {})


@lru_cache(MAX_CLASSES)
def _guarded(guard: Any, own: Any) -> type[nn.Parameter]:
    """Return a guard class that also derives from ``own``, the user's subclass of ``Parameter``."""
    return guard if issubclass(own, _GuardedParameter) else type(own.__name__, (guard, own), {})


@contextmanager
def with_classes(classes: Mapping[nn.Parameter, type[nn.Parameter]]) -> Iterator[None]:
    """Change the class of each parameter for the duration of the block."""
    before: dict[nn.Parameter, Any] = {parameter: type(parameter) for parameter in classes}
    try:
        for parameter, kind in classes.items():
            is_plain = before[parameter] is nn.Parameter or not issubclass(kind, _GuardedParameter)
            parameter.__class__ = kind if is_plain else _guarded(cast(Any, kind), before[parameter])
        yield
    finally:
        for parameter, kind in before.items():
            parameter.__class__ = kind
