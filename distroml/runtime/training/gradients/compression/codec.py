"""The interface of codecs with error feedback, and the base class of ``topk`` and ``onebit``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from distroml.runtime.training.gradients.compression.wire import Wire

MIN_ELEMENTS = 1024
"""The smallest gradient that is compressed. Smaller ones are cheap, and mostly biases and norms, which suffer most."""


@dataclass
class Summand:
    """The gradient of one parameter on its way through a codec."""

    rows: list[Tensor]
    """Gradient plus error of each shard of this rank, contiguous float32. The codec subtracts what it has sent."""
    basis: Tensor | None = None
    """The codec's state for this parameter, equal on all ranks. It is replaced, never changed in place."""


class Codec(ABC):
    """A lossy compression method that computes approximate gradient sums over all logical shards."""

    def takes(self, shape: torch.Size) -> bool:
        """Return whether the codec compresses gradients of this shape."""
        return shape.numel() >= MIN_ELEMENTS

    @abstractmethod
    def sum(self, wire: Wire, summands: Sequence[Summand]) -> list[Tensor]:
        """Return the approximate sum of each summand, equal on all ranks. A non-finite row makes its sum non-finite."""


class GatheringCodec(Codec):
    """A codec whose messages cannot be summed in transit, so every rank gathers and decodes those of all shards."""

    @abstractmethod
    def encode(self, values: Tensor) -> Tensor:
        """Encode a flat tensor as an int32 message, whose length depends only on the tensor's length."""

    @abstractmethod
    def add(self, message: Tensor, total: Tensor, sign: int) -> None:
        """Decode ``message``, and add it to the flat tensor ``total`` (``sign`` 1) or subtract it (``sign`` -1)."""

    def sum(self, wire: Wire, summands: Sequence[Summand]) -> list[Tensor]:
        by_shard = zip(*(summand.rows for summand in summands), strict=True)
        own = [[self._take(row.view(-1)) for row in rows] for rows in by_shard]
        lengths = [len(message) for message in own[0]]
        totals = [torch.zeros_like(summand.rows[0]) for summand in summands]
        for messages in wire.gather(torch.stack([torch.cat(messages) for messages in own])):
            for message, total in zip(messages.split_with_sizes(lengths), totals, strict=True):
                self.add(message, total.view(-1), 1)
        return totals

    def _take(self, values: Tensor) -> Tensor:
        message = self.encode(values)
        self.add(message, values, -1)
        return message
