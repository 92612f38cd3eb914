"""Looks at the weights that a script trains, as often as a small share of its time allows."""

from __future__ import annotations

import contextlib
import gc
import math
import sys
import time
import weakref
from itertools import chain, compress, repeat, starmap

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .reader import Reader

SHARE = 0.002
"""The share of the time that regular looks may take. Those that a bad loss or a save prompts may take as much again."""
SPARE_LOOKS = 4
"""The number of prompted looks that may come at once."""
GPU_BYTES_PER_S = 500e9
"""A low estimate of how fast a GPU reads its memory."""
MAX_NAME_CHARACTERS = 100


def plain(torch: Any, tensor: Any) -> Any:
    """Return the ``local_part`` of a tensor that has some floating-point numbers, or None."""
    part = local_part(torch, tensor)
    kinds = torch.float32, torch.bfloat16, torch.float16, torch.float64
    return part if part is not None and part.dtype in kinds and part.numel() else None


def local_part(torch: Any, tensor: Any) -> Any:
    """Return this rank's part of a tensor, detached, or None if reading it might fail or have an effect."""
    if type(tensor) is getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None):
        tensor = tensor._local_tensor
    kind = type(tensor)
    if kind not in (torch.Tensor, torch.nn.Parameter) and kind.__name__ != "FlatParameter":
        return None
    if tensor.layout is not torch.strided or tensor.is_nested:
        return None
    if not tensor.is_cpu:
        accelerator = torch.accelerator.current_accelerator()
        if accelerator is None or tensor.device.type != accelerator.type:
            return None
    return tensor.detach()


class Weights:
    """The parameters that optimizers have updated.

    Only their ids are kept. Even a weak reference makes ``swap_tensors`` fail, with which ``Module.to`` converts some.
    """

    def __init__(self, torch: Any, reader: Reader) -> None:
        self._torch, self._reader = torch, reader
        self.optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._trained: set[int] = set()
        self._finite: set[int] = set()
        """The trained parameters that have been finite at some time."""
        self._spent_until_s = self._pause_s = 0.0
        self.due_s = 0.0
        """The time of the next regular look."""

    def grants_look(self) -> bool:
        """Return whether a look ahead of time is affordable, and if so, charge for it."""
        now_s = time.monotonic()
        if self._spent_until_s > now_s + (SPARE_LOOKS - 1) * self._pause_s:
            return False
        self._spent_until_s = max(self._spent_until_s, now_s) + self._pause_s
        return True

    def look(self, then: Callable[[str], None], stepping: object) -> None:
        """Call ``then``, now or later, with a description of the parameters that are not finite, or with "".

        Args:
            stepping: the optimizer that has just used its parameters, or None.
        """
        began_s = time.thread_time()
        tensors = self._readable(stepping)
        # The maximum is NaN if any value is. It cannot overflow, and ignores -inf.
        ids, maxima = list(tensors), [tensor.amax() for tensor in tensors.values()]
        gpu_bytes = sum(tensor.nbytes for tensor in tensors.values() if not tensor.is_cpu)
        self._pause_s = (time.thread_time() - began_s + gpu_bytes / GPU_BYTES_PER_S) / SHARE
        self.due_s = time.monotonic() + self._pause_s
        if maxima:
            self._reader.read(maxima, lambda values: then(self._described(dict(zip(ids, values)))))

    def _readable(self, stepping: object) -> dict[int, Any]:
        """Return the trained weights by the ids of their parameters, or none if the memory of any may be gone."""
        # A parameter that gets no gradient may be a mask, or was never initialized.
        trained = [
            (optimizer, parameter)
            for optimizer in list(self.optimizers.values())
            for group in optimizer.param_groups
            for parameter in group["params"]
            if id(parameter) in self._trained or parameter.grad is not None
        ]
        self._trained, tensors = {id(parameter) for _, parameter in trained}, {}
        for optimizer, parameter in trained:
            if (tensor := plain(self._torch, parameter)) is None:
                continue
            storage = tensor.untyped_storage()
            if optimizer is not stepping and tensor.is_cpu and not storage.resizable():
                return {}  # torch does not own it, so the script may have unmapped it
            # Sharding and offloading free the storage of a tensor that keeps its shape.
            if storage.nbytes() >= tensor.nbytes:
                tensors[id(parameter)] = tensor
        return tensors

    def _described(self, maxima: dict[int, float]) -> str:
        # A parameter that has been infinite from the start is a bound.
        self._finite = {
            key for key, value in maxima.items() if value < math.inf or key in self._finite
        }
        bad = [
            key
            for key, value in maxima.items()
            if math.isnan(value) or (value == math.inf and key in self._finite)
        ]
        if not bad:
            return ""
        if len(bad) == len(maxima) > 1:
            return f"all {len(bad)} trained parameters"
        name = names_of({bad[0]}).get(bad[0], "")
        first = f", {'first' if len(bad) > 1 else 'namely'} {name}" if name else ""
        return f"{len(bad)} of {len(maxima)} trained parameters{first}"


def names_of(keys: set[int], modules: list[Any] | None = None) -> dict[int, str]:
    """Return the names of the parameters with some ids, each in the outermost of ``modules``, or else of all modules."""
    module_type = sys.modules["torch"].nn.Module
    names: dict[int, str] = {}
    for module in modules or _instances_of(module_type):
        # It may be under construction, and have a ``__getattr__`` that is not ready for that.
        with contextlib.suppress(AttributeError, KeyError, RecursionError):
            for name, parameter in module_type.named_parameters(module):
                if (key := id(parameter)) in keys:
                    names[key] = max(names.get(key, ""), name, key=len)
    return {key: name[-MAX_NAME_CHARACTERS:] for key, name in names.items()}


def _instances_of(kind: type) -> list[Any]:
    """Return all instances of a class, from a walk over the whole heap.

    The walk is one native call, during which no other thread runs. A thread that builds a tuple would fail with
    ``SystemError`` if the list of all objects still referred to it.
    """
    heap: list[Any] = []
    filling, clearing = map(heap.extend, starmap(gc.get_objects, [()])), starmap(heap.clear, [()])
    finding = compress(heap, map(type.__subclasscheck__, repeat(kind), map(type, heap)))
    return list(chain(filling, finding, clearing))[1:-1]
