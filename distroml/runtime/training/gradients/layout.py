"""Assigns a set of parameters to gradient buckets, and holds the algorithm that sums those across ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Protocol

from torch import nn

from distroml.runtime.training.communication.device import CPU, Stream
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.buckets import Bucket, make_buckets
from distroml.runtime.training.gradients.reduction import SMALL_BYTES, FastSum, Line, OrderedSum

Arrival = Callable[["GradientLayout", int, nn.Parameter], None]


class BucketSum(Protocol):
    """An algorithm that sums a bucket over all logical shards into its first row."""

    def reduce(self, bucket: Bucket) -> None: ...


class Compressing(Protocol):
    """The members of ``compression.sums.Compressor`` that a gradient exchange uses."""

    def wrap(self, exact: BucketSum, names: Mapping[nn.Parameter, str]) -> BucketSum: ...

    def accept(self, names: Mapping[nn.Parameter, str]) -> None: ...


class GradientLayout:
    """Buckets of the parameters that are trained together, with the autograd hooks that fill them.

    Parameters are identified by their index in bucket order, since dicts keyed by parameter are slow.

    Args:
        line: the group that carries the buckets.
        arrived: a hook that receives the layout, the index and the parameter when autograd has accumulated a gradient.
        fast: whether to trade bitwise reproducibility for speed.
        carries: whether a step's notes (per-shard loss, counts and flags) may be sent together with a small bucket.
        by_layer: see ``make_buckets``.
    """

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        shards: LogicalShards,
        line: Line,
        arrived: Arrival,
        *,
        fast: bool,
        carries: bool,
        by_layer: bool = False,
    ) -> None:
        self.buckets = make_buckets(parameters, len(shards.mine), shards.count, by_layer=by_layer)
        self.ordered = OrderedSum(line, shards)
        self.sum: BucketSum = FastSum(line, shards) if fast else self.ordered
        self.stream = Stream(self.buckets[0].rows.device if self.buckets else CPU)
        small = [bucket for bucket in self.buckets if bucket.size_bytes <= SMALL_BYTES]
        carries = carries and shards.world_size > 1 and not self.stream.is_beside
        self.carrier = small[0] if small and carries else None
        """The bucket whose exchange also gathers each shard's loss, counts and flags, if any.

        This is None on an accelerator, since the host would have to wait for it.
        """
        self.parameters = [parameter for bucket in self.buckets for parameter in bucket.parameters]
        self.places = [
            (number, place)
            for number, bucket in enumerate(self.buckets)
            for place in range(len(bucket.parameters))
        ]
        """Each parameter's bucket, and its index there."""
        self.usual: list[int] | None = None
        """How many times each gradient arrives in a backward pass.

        This is unknown before the first exchange, which therefore starts only after the pass.
        """
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(partial(arrived, self, number))
            for number, parameter in enumerate(self.parameters)
        ]

    def expected(self) -> list[int]:
        """Return the number of gradient arrivals expected per bucket, or unreachably high numbers if that is unknown."""
        if self.usual is None:
            return [2**62] * len(self.buckets)
        expected = [0] * len(self.buckets)
        for (number, _), times in zip(self.places, self.usual, strict=True):
            expected[number] += times
        return expected

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        for hook in self._hooks:
            hook.remove()
