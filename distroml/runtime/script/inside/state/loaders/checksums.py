"""Checksums of batches, which show whether a new process has read the same data as the lost one."""

from __future__ import annotations

import zlib
from collections import UserDict
from typing import Any

import msgspec
import numpy as np
from torch import Tensor

from distroml.runtime.script.inside.state.capture.digests import sum_of_words
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, why_not_storable
from distroml.runtime.training.state.values.variables import native

MAX_CRC_BYTES = 2**20
"""The tensor size above which a plain sum, which runs at memory speed, replaces the CRC."""


def extend(checksum: int, batch: object) -> int:
    """Add a batch to a running checksum. Tensors on a device and objects of unknown classes are left out."""
    try:
        return zlib.crc32(_encoder.encode(batch), checksum)
    except Exception:  # such as a batch that contains itself; it must not fail the script
        return checksum


def _stand_in(value: Any) -> object:
    kind = type(value)
    if issubclass(kind, Tensor):
        if not value.is_cpu or not value.numel() or why_not_storable(value):
            return None
        if value.nbytes > MAX_CRC_BYTES:
            return sum_of_words(flat_bytes(value.detach()))
        return zlib.crc32(native.memory_of(value))
    if issubclass(kind, np.ndarray | np.generic):
        return None if value.dtype.hasobject else zlib.crc32(value.tobytes())
    return vars(value).get("data") if issubclass(kind, UserDict) else None


_encoder = msgspec.msgpack.Encoder(enc_hook=_stand_in, order="deterministic")
