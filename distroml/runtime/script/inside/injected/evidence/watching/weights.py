"""Looks at the weights that a script trains, as often as a small share of its time allows."""

from __future__ import annotations

import contextlib
import gc
import math
import sys
import time
import weakref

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
    """Return this rank's part of a tensor, detached, or None if reading it might fail or have an effect."""
    if type(tensor) is getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None):
        tensor = tensor._local_tensor
    kind = type(tensor)
    if kind not in (torch.Tensor, torch.nn.Parameter) and kind.__name__ != "FlatParameter":
        return None
    if tensor.dtype not in (torch.float32, torch.bfloat16, torch.float16, torch.float64):
        return None
    if tensor.layout is not torch.strided or tensor.is_nested or not tensor.numel():
        return None
    if not tensor.is_cpu:
        accelerator = torch.accelerator.current_accelerator()
        if accelerator is None or tensor.device.type != accelerator.type:
            return None
    return tensor.detach()


class Weights:
    """The parameters that optimizers have updated. They are held weakly, so that the script can free them."""

    def __init__(self, torch: Any, reader: Reader) -> None:
        self._torch, self._reader = torch, reader
        self.optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._trained: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._due_s = self._spent_until_s = self._pause_s = 0.0

    def is_due(self) -> bool:
        return time.monotonic() >= self._due_s

    def grants_look(self) -> bool:
        """Return whether a look ahead of time is affordable, and if so, charge for it."""
        now_s = time.monotonic()
        if self._spent_until_s > now_s + (SPARE_LOOKS - 1) * self._pause_s:
            return False
        self._spent_until_s = max(self._spent_until_s, now_s) + self._pause_s
        return True

    def look(self, then: Callable[[str], None]) -> None:
        """Call ``then``, now or later, with a description of the parameters that are not finite, or with ""."""
        began_s = time.thread_time()
        for optimizer in list(self.optimizers.values()):
            for group in optimizer.param_groups:
                # A parameter that gets no gradient may be a mask, or was never initialized.
                self._trained.update((id(p), p) for p in group["params"] if p.grad is not None)
        parameters, maxima, gpu_bytes = [], [], 0
        for parameter in list(self._trained.values()):
            tensor = plain(self._torch, parameter)
            # Sharding and offloading free the storage of a tensor that keeps its shape.
            if tensor is not None and tensor.untyped_storage().nbytes() >= tensor.nbytes:
                parameters.append(weakref.ref(parameter))
                maxima.append(tensor.amax())  # NaN if any is; it cannot overflow, and ignores -inf
                gpu_bytes += 0 if tensor.is_cpu else tensor.nbytes
        self._pause_s = (time.thread_time() - began_s + gpu_bytes / GPU_BYTES_PER_S) / SHARE
        self._due_s = time.monotonic() + self._pause_s
        if maxima:
            self._reader.read(maxima, lambda values: then(self._described(parameters, values)))

    def _described(self, parameters: list[Any], maxima: list[float]) -> str:
        bad = [place for place, value in enumerate(maxima) if not value < math.inf]
        if not bad:
            return ""
        if len(bad) == len(maxima) > 1:
            return f"all {len(bad)} trained parameters"
        name = self._name_of(parameters[bad[0]]())[-MAX_NAME_CHARACTERS:]
        first = f", {'first' if len(bad) > 1 else 'namely'} {name}" if name else ""
        return f"{len(bad)} of {len(maxima)} trained parameters{first}"

    def _name_of(self, parameter: Any) -> str:
        """Return a parameter's name in the outermost module that has it, or "". This walks the whole heap."""
        module_type, names = self._torch.nn.Module, [""]
        for module in gc.get_objects():
            if issubclass(type(module), module_type):
                with contextlib.suppress(AttributeError):  # it is under construction
                    named = module_type.named_parameters(module)
                    names += [name for name, other in named if other is parameter]
        return max(names, key=len)
