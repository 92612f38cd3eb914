"""Whether stored numbers are finite. It reads bytes, so the thread that writes a shard needs neither torch nor a copy."""

from __future__ import annotations

import numpy as np

from distroml.runtime.checkpoint.format.shard_file import TensorBytes

_INFINITY = {
    "F16": (2, 0x7C00),
    "BF16": (2, 0x7F80),
    "F32": (4, 0x7F80 << 16),
    "C64": (4, 0x7F80 << 16),
    "F64": (8, 0x7FF << 52),
}
"""The size of a number, and the bits of infinity. Those of each NaN are a larger integer."""


def is_finite(tensor: TensorBytes) -> bool:
    """False if it has a NaN or an infinity of 16 bits or more."""
    if tensor.dtype not in _INFINITY or not tensor.data.nbytes:
        return True
    size_bytes, infinity = _INFINITY[tensor.dtype]
    # A finite sum settles it in one pass. Unlike sum, einsum keeps up with the memory; numpy has no fast sum of 16 bits.
    if size_bytes > 2 and np.isfinite(
        np.einsum("i->", np.frombuffer(tensor.data, f"<f{size_bytes}"))
    ):
        return True
    sign = 1 << (8 * size_bytes - 1)
    # As signed integers the positive numbers are the largest, as unsigned ones the negative.
    positive = int(np.frombuffer(tensor.data, f"<i{size_bytes}").max())
    negative = int(np.frombuffer(tensor.data, f"<u{size_bytes}").max()) - sign
    return max(positive, negative) < infinity
