"""Memory in which a new worker receives its first state, so that it neither copies the state nor waits for new pages."""

from __future__ import annotations

import mmap
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from distroml.common.host.memory.advice import advise
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX, OPTIMIZER_PREFIX
from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.recovery.state_transfer import Form
from distroml.runtime.training.recovery.striped_transfer import STRIPED_TENSOR_BYTES
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.runtime.training.state.train_state import TrainState, optimizers_of

_MADV_FREE = 8
"""The value of ``MADV_FREE``, which Python builds for old kernels do not define."""
_STATE_METHODS = ("new_state", "serialize_state", "deserialize_state", "restore_state")


class LandingMemory:
    """Receive buffers for a state transfer: the model's uninitialized tensors, and a spare's reserved memory."""

    def __init__(self) -> None:
        self._reserved: dict[tuple[tuple[int, ...], torch.dtype], list[Tensor]] = defaultdict(list)

    def reserve(self, state: TrainState, is_interrupted: Callable[[], bool]) -> None:
        """Map host memory for the state that the optimizers will have. The first touch of a page costs more than filling it."""
        parameters = (
            parameter
            for optimizer in optimizers_of(state).values()
            for group in optimizer.param_groups
            for parameter in group["params"] * _slot_count(optimizer, group)
            if parameter.requires_grad and parameter.is_cpu
        )
        for parameter in parameters:
            if is_interrupted():
                return
            if parameter.nbytes >= STRIPED_TENSOR_BYTES:
                self._reserved[parameter.shape, parameter.dtype].append(_mapped_like(parameter))

    def offer(self, adapter: FrameworkAdapter, forms: Mapping[str, Form]) -> dict[str, Tensor]:
        """Return a receive buffer, by name, for each tensor in ``forms`` that has a matching one."""
        is_plain = not overrides(type(adapter), *_STATE_METHODS)
        placeholders = first_weights_of(adapter).placeholders() if is_plain else {}
        offered = {
            MODEL_PREFIX + name: tensor
            for name, tensor in placeholders.items()
            if forms.get(MODEL_PREFIX + name) == (list(tensor.shape), tensor.dtype)
        }
        for name, (shape, dtype) in forms.items():
            if name.startswith(OPTIMIZER_PREFIX) and (
                fitting := self._reserved[tuple(shape), dtype]
            ):
                offered[name] = fitting.pop()
        return offered

    def release(self) -> None:
        """Free what was reserved and not handed out."""
        self._reserved.clear()


def _slot_count(optimizer: Optimizer, group: Mapping[str, Any]) -> int:
    """Count the tensors of a parameter's size that the optimizer is known to keep for it."""
    if isinstance(optimizer, Adam | AdamW):
        return 2
    return int(isinstance(optimizer, SGD) and bool(group.get("momentum")))


def _mapped_like(parameter: Tensor) -> Tensor:
    """Return a tensor whose pages are mapped. Until they are written again, the kernel may take them back if memory is short."""
    tensor = torch.zeros(parameter.shape, dtype=parameter.dtype, device="cpu")
    skipped = -tensor.data_ptr() % mmap.PAGESIZE
    whole_pages = max(0, tensor.nbytes - skipped) // mmap.PAGESIZE
    advise(tensor.data_ptr() + skipped, whole_pages * mmap.PAGESIZE, _MADV_FREE)
    return tensor
