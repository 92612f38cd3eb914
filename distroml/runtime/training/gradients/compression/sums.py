"""Compressed replacements for the exact sum of gradient buckets."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.traffic import Traffic
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.compression.casting import wire_dtype
from distroml.runtime.training.gradients.compression.codec import Codec
from distroml.runtime.training.gradients.compression.feedback import ErrorFeedback
from distroml.runtime.training.gradients.compression.onebit import OneBit
from distroml.runtime.training.gradients.compression.powersgd import PowerSGD
from distroml.runtime.training.gradients.compression.topk import TopK
from distroml.runtime.training.gradients.compression.wire import Wire
from distroml.runtime.training.gradients.layout import BucketSum
from distroml.runtime.training.gradients.reduction import SMALL_BYTES, Line
from distroml.spec import Compression

CODECS: dict[str, Callable[[Compression], Codec]] = {
    "powersgd": lambda settings: PowerSGD(settings.rank),
    "topk": lambda settings: TopK(settings.ratio),
    "onebit": lambda _: OneBit(),
}
"""The methods that need error feedback."""


@dataclass(frozen=True)
class Compressor:
    """A job's gradient compression for one generation: its settings, group and error feedback."""

    settings: Compression
    line: Line
    shards: LogicalShards
    traffic: Traffic
    feedback: ErrorFeedback

    def wrap(self, exact: BucketSum, names: Mapping[nn.Parameter, str]) -> BucketSum:
        """Return a compressed replacement for ``exact``, for buckets of the parameters in ``names``."""
        wire = Wire(exact, self.line, self.shards)
        if make_codec := CODECS.get(self.settings.codec or ""):
            return FeedbackSum(make_codec(self.settings), wire, self.traffic, self.feedback, names)
        return CastSum(self.settings, wire, self.traffic)

    def accept(self, names: Mapping[nn.Parameter, str]) -> None:
        """Commit the error feedback after an exchange whose gradients these parameters will use."""
        self.feedback.accept({name: parameter.grad for parameter, name in names.items()})


@dataclass(frozen=True)
class CastSum:
    """A bucket sum that sends gradients in half precision."""

    settings: Compression
    wire: Wire
    traffic: Traffic

    def reduce(self, bucket: Bucket) -> None:
        rows = bucket.arrived[:, : bucket.count]
        dtype = wire_dtype(self.settings, rows.dtype)
        with self.traffic.compressed(rows.dtype.itemsize / dtype.itemsize):
            (total,) = self.wire.sum([rows.unbind()], dtype)
        bucket.rows[0, : bucket.count].copy_(total)


@dataclass(frozen=True)
class FeedbackSum:
    """A bucket sum that compresses eligible gradients with error feedback, and sums the rest exactly."""

    codec: Codec
    wire: Wire
    traffic: Traffic
    feedback: ErrorFeedback
    names: Mapping[nn.Parameter, str]

    def reduce(self, bucket: Bucket) -> None:
        taken, others = [], []
        for place, parameter in enumerate(bucket.parameters):
            if parameter.is_floating_point() and self.codec.takes(parameter.shape):
                taken.append(place)
            else:
                others.append(place)
        with self.traffic.instead_of(_exact_bytes(bucket.size_bytes, self.wire.shards)):
            self._add_exactly(bucket, others)
            if taken:
                with torch.autocast(bucket.rows.device.type, enabled=False):
                    self._add_compressed(bucket, taken)

    def _add_exactly(self, bucket: Bucket, places: list[int]) -> None:
        rows = range(len(bucket.arrived))
        summands = [[_real(bucket.target(row, place)) for row in rows] for place in places]
        marks = bucket.arrived[:, bucket.count - 1].unbind()
        *totals, marked = self.wire.sum([*summands, marks], bucket.rows.dtype)
        for place, total in zip(places, totals, strict=True):
            _real(bucket.gradient(place)).copy_(total)
        bucket.rows[0, bucket.count - 1] = marked

    def _add_compressed(self, bucket: Bucket, places: list[int]) -> None:
        own_shards = self.wire.shards.mine
        names = [self.names[bucket.parameters[place]] for place in places]
        summands = [
            self.feedback.corrected(
                name, {shard: bucket.target(row, place) for row, shard in enumerate(own_shards)}
            )
            for place, name in zip(places, names, strict=True)
        ]
        totals = self.codec.sum(self.wire, summands)
        for place, name, rest, total in zip(places, names, summands, totals, strict=True):
            bucket.gradient(place).copy_(total)
            self.feedback.propose(name, own_shards, rest)


def _real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _exact_bytes(size_bytes: int, shards: LogicalShards) -> int:
    """Return the bytes that this rank would send for a bucket with the uncompressed ``OrderedSum``."""
    others = shards.world_size - 1
    if size_bytes <= SMALL_BYTES:
        return others * shards.most * size_bytes
    return others * (len(shards.mine) + 1) * size_bytes // shards.world_size
