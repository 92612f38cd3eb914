"""Follows the stand-ins of a rehearsal's setup, to verify that the snapshot replaces all that was computed from them.

Initial weights are too large to record. A copy that the script keeps of them, such as the anchor of a regularizer, never
changes and is therefore in no snapshot. It would be wrong for the rest of the run.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from distroml.model.layout.obstacles import NotWarm
from distroml.runtime.script.inside import rehearsal
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values import torch_calls
from distroml.runtime.training.state.values.torch_calls import TO_PYTHON, tensors_among

_ESCAPES: Final = TO_PYTHON | {"__reduce_ex__", "__dlpack__", "__contains__"}


class Taint(TorchFunctionMode):
    """The memory whose content depends on a stand-in. It costs nothing until the first ``add``."""

    def __init__(self) -> None:
        super().__init__()
        self._storages = WeakIdKeyDictionary()
        self._is_entered = self._has_heard = False
        self.count = 0
        """The number of calls of ``add``."""

    def add(self, tensors: Iterable[Tensor]) -> None:
        """Note tensors that hold other values than in the recorded rank, and follow them from now on."""
        self.count += 1
        self._mark(tensors)
        if not self._is_entered:
            self._is_entered = True
            self.__enter__()

    def stop(self) -> None:
        """Follow no more calls, since the setup is over."""
        if not self._is_entered:
            return
        self._is_entered = self._has_heard = False
        torch.empty(0)
        if not self._has_heard:  # the end of a mode that was entered earlier has removed this one
            rehearsal.refuse(NotWarm.SETUP_UNCHECKED())
        self.__exit__(None, None, None)

    def touches(self, tensors: Iterable[Tensor]) -> bool:
        return any(storage in self._storages for storage in _storages_of(tensors))

    def check(self, restored: Iterable[Tensor]) -> None:
        """End the rehearsal if the script has kept a tainted tensor besides those that a snapshot restores."""
        for storage in _storages_of(restored):
            self._storages.pop(storage, None)
        if self._storages:
            gc.collect()
        if any(storage.nbytes() for storage in self._storages):
            rehearsal.refuse(NotWarm.KEPT_STAND_IN())

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self._has_heard, name, kwargs = True, torch_calls.name_of(func), kwargs or {}
        result = func(*args, **kwargs)
        is_of_shape = name.startswith("new_") or name.endswith("_like")
        if is_of_shape or not self.touches(tensors_among((args, kwargs))):
            return result
        if name in _ESCAPES:
            rehearsal.refuse(NotWarm.NUMBER_FROM_STAND_IN())
        self._mark([*torch_calls.written_by(name, args, kwargs), *tensors_among(result)])
        return result

    def _mark(self, tensors: Iterable[Tensor]) -> None:
        for storage in _storages_of(tensors):
            self._storages[storage] = True


def _storages_of(tensors: Iterable[Tensor]) -> list[torch.UntypedStorage]:
    storages = []
    for tensor in tensors:
        if hasattr(tensor, "__tensor_flatten__"):  # a wrapper, such as a DTensor
            storages += _storages_of(tensors_among(vars(tensor)))
        elif torch_compat.has_storage(tensor):
            storages.append(tensor.untyped_storage())
    return storages
