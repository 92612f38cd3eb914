"""``bf16`` and ``fp16``: gradients travel in half precision. Nothing is kept between steps.

All strategies round identically: the gradient of each logical shard, whether it travels or not, and then their sum, which is added up in
single precision.
"""

from __future__ import annotations

import torch

from distroml.spec import Compression

HALF_TYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


def wire_dtype(compression: Compression, dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which gradients of ``dtype`` are sent."""
    if compression.codec and dtype in (torch.float32, torch.float64):
        return HALF_TYPES.get(compression.codec, dtype)
    return dtype
