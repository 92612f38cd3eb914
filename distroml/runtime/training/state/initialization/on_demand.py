"""Materializes parameters without memory ("hollow") while code reads them, and frees them afterwards."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import Tensor, UntypedStorage, nn

from distroml.runtime.training.state.initialization.origins import Origin, Origins
from distroml.runtime.training.state.modules.meta_parameters import fill, hollow, is_hollow
from distroml.runtime.training.torch_compat import storage_id, storage_use_count

_WITHOUT_GRAPH = frozenset(("__deepcopy__", "__get__", "detach"))
"""Functions after which autograd does not need the parameter."""


class OnDemand:
    """An ``Origins.before_use`` hook that loads each weight just before its first use.

    Args:
        weights: the model's tensors, with or without memory.
        on_read: called before the first use of each weight.
        value_of: returns the values of a weight that has no memory.
        used: the set to which the origins of used weights are added.
    """

    def __init__(
        self,
        weights: Iterable[Tensor],
        origins: Origins,
        on_read: Callable[[], None],
        value_of: Callable[[Tensor], Tensor],
        used: set[Origin],
    ) -> None:
        self._origins, self._on_read, self._value_of, self._used = origins, on_read, value_of, used
        self._unread: dict[UntypedStorage, Tensor] = {
            weight.untyped_storage(): weight for weight in weights
        }
        self._lent: dict[nn.Parameter, tuple[Origin, int]] = {}
        """The materialized parameters, each with its origin and storage reference count at that time."""

    def before_use(self, function: str, tensors: list[Tensor]) -> None:
        for tensor in tensors:
            if (weight := self._unread.pop(tensor.untyped_storage(), None)) is not None:
                with torch.random.fork_rng(devices=[]):
                    self._on_read()
                    if isinstance(weight, nn.Parameter) and is_hollow(weight):
                        self.release(but=set(tensors))
                        fill(weight, self._value_of(weight).to(weight.device, copy=True))
                        self._lent[weight] = self._state_of(weight)
                self._used.add(self._origins.of(weight))
        if self._lent and torch.is_grad_enabled() and function not in _WITHOUT_GRAPH:
            kept = set(tensors)
            self._lent = {
                parameter: at for parameter, at in self._lent.items() if parameter not in kept
            }

    def release(self, but: Iterable[Tensor] = ()) -> None:
        """Free the materialized parameters, other than ``but``, that are unmodified and have no views."""
        for weight in self._lent.keys() - but:
            if self._state_of(weight) == self._lent[weight]:
                del self._lent[weight]
                hollow(weight, weight.device)
                self._unread[weight.untyped_storage()] = weight

    def _state_of(self, weight: Tensor) -> tuple[Origin, int]:
        return self._origins.of(weight), storage_use_count(storage_id(weight.untyped_storage()))
