"""Detection of NaN and infinity in raw tensor bytes, so the shard writer needs neither torch nor a copy."""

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
"""Bytes per number and the bit pattern of infinity, by dtype. Every NaN's pattern is a larger integer."""


def is_finite(tensor: TensorBytes) -> bool:
    """Return whether a tensor is free of NaN and infinity. 8-bit floats are not checked."""
    if tensor.dtype not in _INFINITY or not tensor.data.nbytes:
        return True
    size_bytes, infinity = _INFINITY[tensor.dtype]
    # A finite sum proves in one pass that all elements are finite. einsum runs at memory bandwidth, unlike sum. numpy
    # has no fast 16-bit sum.
    if size_bytes > 2 and np.isfinite(
        np.einsum("i->", np.frombuffer(tensor.data, f"<f{size_bytes}"))
    ):
        return True
    sign = 1 << (8 * size_bytes - 1)
    # Positive floats sort highest when read as signed integers, negative floats when read as unsigned.
    positive = int(np.frombuffer(tensor.data, f"<i{size_bytes}").max())
    negative = int(np.frombuffer(tensor.data, f"<u{size_bytes}").max()) - sign
    return max(positive, negative) < infinity
