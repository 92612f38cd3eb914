"""Averages the changes that a round made to each worker's state, weighted by samples and summed in shard order.

Tensors that no worker changed, such as frozen layers, are not sent. Values that cannot be averaged (counters, caches,
plain values) are taken from worker 0, except for the sums, maxima and masks that ``counts`` merges.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from msgspec import Struct
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.model.layout.versions import Move
from distroml.runtime.training.checkpointing.digest import state_digest
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.buckets import Bucket, make_buckets
from distroml.runtime.training.gradients.compression.casting import wire_dtype
from distroml.runtime.training.gradients.reduction import OrderedSum
from distroml.runtime.training.recovery.transfer import gather_values, send_pieces
from distroml.runtime.training.state.serialization import from_store, to_store
from distroml.runtime.training.state.train_state import StateBlob
from distroml.spec import Compression

FP16_EXPONENT = 15
"""The exponent of the power of two below which magnitudes fit into fp16."""
MIN_CHANGE = 1e-30
"""The smallest change from which a scale factor is derived, since a smaller one would overflow it."""


class Outline(Struct, frozen=True, array_like=True):
    """A rank's summary of its workers' states, exchanged before their tensors are averaged."""

    forms: set[bytes]
    """Hashes of the names, shapes and types of each worker's tensors."""
    changed: list[int]
    """The indices, in name order, of the tensors that any of the rank's workers has changed."""
    values: dict[str, Any] | None
    """Worker 0's plain values, or None if another rank has that worker."""


class Change(NamedTuple):
    """The workers' mean of one tensor, expressed as ``base + delta``, both in at least single precision."""

    base: Tensor
    delta: Tensor


class Averaging:
    """Averages the workers' states across the ranks of one generation, on ``device``."""

    def __init__(
        self,
        group: RankGroup,
        shards: LogicalShards,
        compression: Compression,
        device: torch.device = CPU,
    ) -> None:
        self._group, self._shards, self._device = group, shards, device
        self._compression = compression if shards.count > 1 else Compression()
        self._forms: dict[str, tuple[torch.Size, torch.dtype]] = {}
        self._buckets: list[tuple[Bucket, list[str]]] = []
        self._sum: OrderedSum | None = None

    def changes(
        self,
        start: StateBlob,
        ends: Mapping[int, StateBlob],
        samples: Sequence[int],
        trained: Collection[str],
    ) -> tuple[dict[str, Change], dict[str, Any]]:
        """Return the mean change of each tensor since ``start``, and the plain values to continue with.

        The result is equal on all ranks.

        Args:
            ends: the state of each of this rank's workers.
            samples: the number of samples that each worker of the job has trained on since ``start``.
            trained: the names of the tensors whose changes may be compressed.

        Raises:
            CollectiveBroken: a rank was lost.
            DistroMLError: the workers' states have different tensors.
        """
        names, values = self._compare(start, ends)
        like = next(iter(ends.values())).tensors
        bases = {name: _base(start.tensors.get(name), like[name], self._device) for name in names}
        self._lay_out(bases, trained)
        unit = 2 ** sum(samples).bit_length()  # dividing by a power of two rounds nothing
        scales, changes = self._scales(bases, ends), {}
        for bucket, inside in self._buckets:
            for row, shard in enumerate(self._shards.mine):
                for place, name in enumerate(inside):
                    base, share = bases[name], samples[shard] / unit
                    weight = share * scales[name] if _has_mean(base) else int(shard == 0)
                    delta = ends[shard].tensors[name].to(base) - base
                    bucket.target(row, place).copy_(delta.mul_(weight) if weight else delta.zero_())
            assert self._sum is not None
            ratio = bases[inside[0]].itemsize / bucket.gradient(0).itemsize
            with self._group.traffic.compressed(ratio):
                self._sum.reduce(bucket)
            for place, name in enumerate(inside):
                delta = bucket.gradient(place).to(bases[name].dtype)
                mean = delta.div_(sum(samples) / unit * scales[name]) if _has_mean(delta) else delta
                changes[name] = Change(bases[name], mean)
        if self._device != CPU:
            self._group.on(self._device).wait_for(torch.accelerator.current_stream())
            self._group.confirm()
        return changes, values

    def of_first_worker(
        self, ends: Mapping[int, StateBlob], names: Collection[str]
    ) -> dict[str, Tensor]:
        """Return worker 0's tensors for those ``names`` on which workers differ. All ranks pass the same names."""
        if not (differing := self._differing(ends, sorted(names))):
            return {}
        source, ranks = self._shards.owner_of(0), range(self._group.world_size)
        own = {}
        if 0 in ends:
            own[0] = StateBlob(
                {name: tensor for name, tensor in ends[0].tensors.items() if name in differing}, {}
            )
        moves = [Move(0, source, rank) for rank in ranks if rank != source]
        return (own | send_pieces(self._group, moves, own))[0].tensors

    def _differing(self, ends: Mapping[int, StateBlob], names: Sequence[str]) -> set[str]:
        """Return those ``names`` whose tensors are not bitwise identical on all workers."""
        if not names:
            return set()
        own = [{_digest(end.tensors.get(name)) for end in ends.values()} for name in names]
        by_name = zip(names, *gather_values(self._group, own, list[set[str]]), strict=True)
        return {name for name, *of_ranks in by_name if len(set().union(*of_ranks)) > 1}

    def _compare(
        self, start: StateBlob, ends: Mapping[int, StateBlob]
    ) -> tuple[list[str], dict[str, Any]]:
        """Return the names of the tensors that any worker has changed, and worker 0's values."""
        names = sorted(next(iter(ends.values())).tensors)
        pairs = [
            (place, start.tensors.get(name), end.tensors.get(name))
            for place, name in enumerate(names)
            for end in ends.values()
        ]
        differs = _numbers([_differs(before, after) for _, before, after in pairs])
        changed = sorted(
            {place for (place, _, _), flag in zip(pairs, differs, strict=True) if flag}
        )
        values = to_store(ends[0]) if 0 in ends else None
        own_outline = Outline({_forms_digest(end) for end in ends.values()}, changed, values)
        outlines = gather_values(self._group, own_outline, Outline)
        if len({form for outline in outlines for form in outline.forms}) > 1:
            raise DistroMLError(
                "The workers' states cannot be averaged: their tensors differ in name, shape or type. Keep in the model, in "
                "state.values and in the adapter only tensors that match on all workers."
            )
        anywhere = sorted({place for outline in outlines for place in outline.changed})
        first = outlines[self._shards.owner_of(0)].values or {}
        return [names[place] for place in anywhere], from_store(first)

    def _scales(
        self, bases: Mapping[str, Tensor], ends: Mapping[int, StateBlob]
    ) -> dict[str, float]:
        """Return the power of two by which each tensor's changes are scaled, so that fp16 does not flush them to zero."""
        scales = dict.fromkeys(bases, 1.0)
        if names := [name for name, (_, dtype) in self._forms.items() if dtype == torch.float16]:
            magnitudes = [
                _largest_change(bases[name], end.tensors[name])
                for end in ends.values()
                for name in names
            ]
            own = torch.tensor(_numbers(magnitudes)).view(len(ends), -1).amax(dim=0)
            of_all = self._group.all_gather(own).amax(dim=0).clamp(min=MIN_CHANGE)
            for name, largest in zip(names, of_all.tolist(), strict=True):
                scales[name] = 2.0 ** (FP16_EXPONENT - math.frexp(largest)[1])
        return scales

    def _lay_out(self, bases: Mapping[str, Tensor], trained: Collection[str]) -> None:
        """Allocate buckets for these tensors, unless those of the previous round still fit."""
        forms = {
            name: (
                base.shape,
                wire_dtype(self._compression, base.dtype) if name in trained else base.dtype,
            )
            for name, base in bases.items()
        }
        if forms == self._forms:
            return
        by_type = sorted(forms.items(), key=lambda item: str(item[1][1]))  # a bucket has one type
        names = {_stand_in(shape, dtype, self._device): name for name, (shape, dtype) in by_type}
        buckets = make_buckets(names, len(self._shards.mine), self._shards.count)
        self._buckets = [
            (bucket, [names[like] for like in bucket.parameters]) for bucket in buckets
        ]
        self._forms, self._sum = forms, OrderedSum(self._group.on(self._device), self._shards)


def _stand_in(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> nn.Parameter:
    """Return a placeholder parameter, backed by a single element, that defines a bucket's layout."""
    return nn.Parameter(
        torch.empty((), dtype=dtype, device=device).expand(shape), requires_grad=False
    )


def _has_mean(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _base(start: Tensor | None, end: Tensor, device: torch.device) -> Tensor:
    """Return the baseline for a tensor's change: its value at the start, or 0 where that is missing or not finite."""
    dtype = torch.promote_types(end.dtype, torch.float32) if _has_mean(end) else torch.int64
    if start is None or start.shape != end.shape:
        return torch.zeros(end.shape, dtype=dtype, device=device)
    return start.to(device, dtype).nan_to_num(0.0, 0.0, 0.0).contiguous()


def _largest_change(base: Tensor, end: Tensor) -> Tensor:
    return (end.to(base) - base).nan_to_num_(0.0, 0.0, 0.0).abs_().max()


def _differs(start: Tensor | None, end: Tensor | None) -> Tensor | bool:
    if start is None or end is None or start.shape != end.shape:
        return True
    return (
        not torch.equal(start, end.cpu()) if start.is_cpu else start.ne(end.to(start.device)).any()
    )


def _numbers(scalars: Sequence[Tensor | bool]) -> list[float]:
    """Convert scalars to floats, with a single wait for all that are on a GPU."""
    on_gpu = {
        at: value
        for at, value in enumerate(scalars)
        if isinstance(value, Tensor) and not value.is_cpu
    }
    read = torch.stack(list(on_gpu.values())).tolist() if on_gpu else []
    known = dict(zip(on_gpu, read, strict=True))
    return [float(known.get(at, value)) for at, value in enumerate(scalars)]


def _digest(tensor: Tensor | None) -> str:
    return "" if tensor is None else state_digest(StateBlob({"": tensor}, {}))


def _forms_digest(blob: StateBlob) -> bytes:
    forms = sorted(
        (name, tuple(tensor.shape), str(tensor.dtype)) for name, tensor in blob.tensors.items()
    )
    return hashlib.blake2b(repr(forms).encode(), digest_size=16).digest()
