"""Running statistics (BatchNorm and the like): the same on all ranks, and as if the batch had not
been sharded.

Each logical shard's forward pass starts from the statistics that the step began with. Those of all shards are then
averaged, weighted by samples and added in shard order. They are linear in each batch's statistics, so this is what
the whole batch would have added. A step that is cut short puts back what it began with.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers

MAX_CACHE_BYTES = 64 * 1024


class RunningStatistics:
    """The buffers of some modules during a step, and what ``get_extra_state`` gives of them.

    Non-persistent buffers are included only if they are small and keep their shape: others are
    caches.

    Elements that are equal in all shards (constants) keep their bits, and counters take the value of the first
    shard that had samples. A shard without samples weighs nothing. Extra state is not exchanged.

    Args:
        modules: all modules of a model by name, those inside of others too.
    """

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        self._follow(modules)
        self._remembered = self._buffers
        self._before = torch.empty(self.size_bytes, dtype=torch.uint8)
        self._extra_before: list[tuple[nn.Module, Any]] = []

    def follow(self, modules: Mapping[str, nn.Module]) -> None:
        """Use the buffers that ``modules`` have now, if they have changed."""
        if modules is not self._modules or _counts(modules) != self._counts:
            self._follow(modules)

    def _follow(self, modules: Mapping[str, nn.Module]) -> None:
        self._modules, self._counts = modules, _counts(modules)
        # widest first, so that each lies at a multiple of its own size among the packed bytes
        self._buffers = sorted(buffers_of(modules), key=lambda one: -one.first.element_size())
        self._extra = [one for one in modules.values() if _has_extra_state(one)]
        self.size_bytes = sum(buffer.nbytes for buffer in self._buffers)
        """Packed size of one shard's statistics."""

    def remember(self) -> None:
        """Save the values at the start of a step."""
        self._remembered = self._buffers
        if len(self._before) != self.size_bytes:
            self._before = torch.empty(self.size_bytes, dtype=torch.uint8)
        self.pack(self._before)
        self._extra_before = [(one, copy.deepcopy(one.get_extra_state())) for one in self._extra]

    def restore(self) -> None:
        """Restore the values from the start of the step."""
        for module, extra in self._extra_before:
            module.set_extra_state(copy.deepcopy(extra))
        at = 0
        for buffer in self._remembered:
            values = self._before[at : at + buffer.nbytes].clone()
            buffer.put(values.view(buffer.first.dtype))
            at += buffer.nbytes

    def pack(self, target: Tensor) -> None:
        """Copy the present values to the bytes of ``target``."""
        at = 0
        for buffer in self._buffers:
            present = buffer.present()
            target[at : at + buffer.nbytes].copy_(present.detach().reshape(-1).view(torch.uint8))
            at += buffer.nbytes

    def combine(self, packed: Tensor, samples: list[float]) -> None:
        """Take the mean over the shards' values.

        Args:
            packed: uint8 of shape [shards, size_bytes], in shard order.
            samples: of each shard.
        """
        if not self._buffers:
            return
        holders = [shard for shard, count in enumerate(samples) if count > 0]
        shares = torch.tensor([samples[shard] for shard in holders], dtype=torch.float64)
        shares /= shares.sum()
        packed, at = packed[holders], 0
        for buffer in self._buffers:
            # Fresh memory: a slice of a single row would keep the stride of the whole one.
            part = packed[:, at : at + buffer.nbytes].clone(memory_format=torch.contiguous_format)
            buffer.put(_mean(part.view(buffer.first.dtype), shares))
            at += buffer.nbytes


def _mean(rows: Tensor, shares: Tensor) -> Tensor:
    """The weighted mean, for dtypes that can be averaged; otherwise the first row."""
    if len(rows) == 1 or not (rows.is_floating_point() or rows.is_complex()):
        return rows[0]
    wide = rows.to(torch.complex128 if rows.is_complex() else torch.float64)
    mean = wide[0] * shares[0]
    for row, share in zip(wide[1:], shares[1:], strict=True):
        mean += row * share
    same = (wide == wide[0]).all(dim=0)
    return torch.where(same, wide[0], mean).to(rows.dtype)


@dataclass(frozen=True)
class _Buffer:
    """A place in the model. Its module may put another tensor there in any forward pass."""

    module: nn.Module
    name: str
    path: str
    persistent: bool
    first: Tensor
    """What was there first. Values are put into this one: the memory of another may belong to something else."""

    @property
    def nbytes(self) -> int:
        return self.first.nbytes

    def present(self) -> Tensor:
        """What is there now."""
        tensor = buffer_table(self.module).get(self.name)
        if tensor is None or (tensor.dtype, tensor.shape) != (self.first.dtype, self.first.shape):
            if not self.persistent:
                return self.first
            raise DistroMLError(
                f"The buffer '{self.path}' was {_form_of(self.first)} and became {_form_of(tensor)}; "
                "register it with its final shape and type."
            )
        return tensor

    def put(self, values: Tensor) -> None:
        if not self.persistent and self.present() is self.first is not buffer_table(
            self.module
        ).get(self.name):
            return  # a cache that has another shape by now
        self.first.data.copy_(values.view(self.first.shape))
        buffer_table(self.module)[self.name] = self.first


def buffers_of(modules: Mapping[str, nn.Module]) -> Iterator[_Buffer]:
    """Those that count as running statistics."""
    for prefix, module in modules.items():
        for name, tensor in buffer_table(module).items():
            if tensor is None or not tensor.nbytes:
                continue
            persistent = name not in non_persistent_buffers(module)
            if persistent or tensor.nbytes <= MAX_CACHE_BYTES:
                path = f"{prefix}.{name}" if prefix else name
                yield _Buffer(module, name, path, persistent, tensor)


def _has_extra_state(module: nn.Module) -> bool:
    return type(module).get_extra_state is not nn.Module.get_extra_state


def _counts(modules: Mapping[str, nn.Module]) -> list[int]:
    """How many buffers each module has; new ones are noticed by that."""
    return list(map(len, map(buffer_table, modules.values())))


def _form_of(tensor: Tensor | None) -> str:
    return "None" if tensor is None else f"{tensor.dtype} {list(tensor.shape)}"
