"""``onebit``: the sign of each element, and the mean magnitude of each block (Seide et al., 1-Bit SGD, 2014; Zheng et al., 2019)."""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import pad

from distroml.runtime.training.gradients.compression.codec import GatheringCodec

BLOCK_ELEMENTS = 256


class OneBit(GatheringCodec):
    """The 1-bit codec, whose message is a float32 scale per block followed by the signs, eight per byte."""

    def encode(self, values: Tensor) -> Tensor:
        padding = -len(values) % BLOCK_ELEMENTS
        blocks = (pad(values, (0, padding)) if padding else values).view(-1, BLOCK_ELEMENTS)
        scales = blocks.abs().mean(dim=1)
        scales[-1] *= BLOCK_ELEMENTS / (BLOCK_ELEMENTS - padding)
        return torch.cat([scales.view(torch.int32), _packed(blocks > 0).view(torch.int32)])

    def add(self, message: Tensor, total: Tensor, sign: int) -> None:
        count = -(-len(total) // BLOCK_ELEMENTS)
        scales, packed = message[:count].view(torch.float32), message[count:].view(torch.uint8)
        blocks = _signs_of_bytes(total.device).index_select(0, packed.int()).view(count, -1)
        total.add_(blocks.mul_(scales[:, None]).view(-1)[: len(total)], alpha=sign)


def _packed(bits: Tensor) -> Tensor:
    """Pack booleans eight per byte, by viewing them as int64 and folding each word into its lowest byte."""
    words = bits.view(-1).view(torch.int64)
    for shift in (7, 14, 28):
        words |= words >> shift
    return words.to(torch.uint8)


@cache
def _signs_of_bytes(device: torch.device) -> Tensor:
    """Return a table of the eight signs (-1 or 1) that each byte value encodes, lowest bit first."""
    bits = (torch.arange(256)[:, None] >> torch.arange(8)) & 1
    return (2 * bits - 1).to(device, torch.float32)
