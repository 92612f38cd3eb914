"""The stateless ``bf16`` and ``fp16`` codecs, which send gradients in half precision.

All strategies round identically. They round each logical shard's gradient, even if it is not sent, add the shards in
single precision, and round the sum.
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
