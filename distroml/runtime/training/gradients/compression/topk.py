"""``topk``: the largest elements of each gradient and their indexes (Stich et al., Sparsified SGD with Memory, 2018)."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from distroml.runtime.training.gradients.compression.codec import GatheringCodec

MAX_ELEMENTS = 2**31
"""The size limit of a compressed gradient, since indexes are sent as int32."""


class TopK(GatheringCodec):
    """The codec that sends the largest ``ratio`` of the elements. NaN counts as largest, so it is never held back."""

    def __init__(self, ratio: float) -> None:
        self._ratio = ratio

    def takes(self, shape: torch.Size) -> bool:
        return super().takes(shape) and shape.numel() <= MAX_ELEMENTS

    def encode(self, values: Tensor) -> Tensor:
        indexes = values.abs().topk(math.ceil(self._ratio * len(values)), sorted=False).indices
        return torch.cat([indexes.int(), values[indexes].view(torch.int32)])

    def add(self, message: Tensor, total: Tensor, sign: int) -> None:
        indexes, values = message.chunk(2)
        total.index_add_(0, indexes, values.view(torch.float32), alpha=sign)
