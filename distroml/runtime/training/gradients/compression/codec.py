"""What a codec with error feedback has to offer, and the part that ``topk`` and ``onebit`` share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from distroml.runtime.training.gradients.compression.wire import Wire

MIN_ELEMENTS = 1024
"""Smaller gradients travel exactly: they cost little, and most are biases and norms, which suffer most."""


@dataclass
class Summand:
    """The gradient of one parameter on its way through a codec."""

    rows: list[Tensor]
    """Gradient plus error of each shard of this rank, contiguous float32. The codec subtracts what it has sent."""
    basis: Tensor | None = None
    """What the codec has learnt of this parameter, equal on all ranks. It is replaced, never changed in place."""


class Codec(ABC):
    """An approximate sum over all logical shards."""

    def takes(self, shape: torch.Size) -> bool:
        """Whether it compresses gradients of this shape."""
        return shape.numel() >= MIN_ELEMENTS

    @abstractmethod
    def sum(self, wire: Wire, summands: Sequence[Summand]) -> list[Tensor]:
        """The sums, equal on all ranks. A sum is not finite if one of its rows was not."""


class GatheringCodec(Codec):
    """Its messages cannot be added up on the way, so each rank gets those of all shards."""

    @abstractmethod
    def encode(self, values: Tensor) -> Tensor:
        """A message of int32 words for a flat tensor; its length depends on that of the tensor only."""

    @abstractmethod
    def add(self, message: Tensor, total: Tensor, sign: int) -> None:
        """Add what a message stands for to a flat tensor, or subtract it."""

    def sum(self, wire: Wire, summands: Sequence[Summand]) -> list[Tensor]:
        by_shard = zip(*(one.rows for one in summands), strict=True)
        own = [[self._take(row.view(-1)) for row in rows] for rows in by_shard]
        lengths = [len(message) for message in own[0]]
        totals = [torch.zeros_like(one.rows[0]) for one in summands]
        for messages in wire.gather(torch.stack([torch.cat(messages) for messages in own])):
            for message, total in zip(messages.split_with_sizes(lengths), totals, strict=True):
                self.add(message, total.view(-1), 1)
        return totals

    def _take(self, values: Tensor) -> Tensor:
        message = self.encode(values)
        self.add(message, values, -1)
        return message
