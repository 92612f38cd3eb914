"""The encoding of samples that pack several documents into one sequence, for causal language models.

A record stores the token ids, one loss mask bit per token, and the document lengths. That is a tenth of the size of the
three decoded arrays.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from distroml.common.decoders import MsgpackDecoder
from distroml.runtime.datasets.formats.interface import Sample

SETTING: Final = "packed"
"""The setting that marks a ``samples`` dataset as packed. Its value is the dtype of the token ids."""
INPUT_IDS: Final = "input_ids"
FIELDS: Final = (INPUT_IDS, "labels", "position_ids")
NOT_LEARNED: Final = -100

_decode: Final = MsgpackDecoder(tuple[bytes, bytes, list[int]]).decode


def is_packed(sample: Mapping[str, Any]) -> bool:
    return all(name in sample for name in FIELDS)


def encoded(ids: NDArray[Any], learned: NDArray[np.bool_], lengths: Sequence[int]) -> bytes:
    return msgspec.msgpack.encode((ids.tobytes(), np.packbits(learned).tobytes(), lengths))


def sample_of(dtype: np.dtype[Any], data: bytes | memoryview) -> Sample:
    """Decode a packed record into ``input_ids``, ``labels`` and ``position_ids``."""
    stored, bits, lengths = _decode(data)
    ids = np.frombuffer(stored, dtype).astype(np.int64)
    if sum(lengths) != len(ids) or min(lengths, default=0) < 1:
        raise ValueError("the lengths of a sample's documents do not add up")
    learned = np.unpackbits(np.frombuffer(bits, np.uint8), count=len(ids))
    begins = np.repeat(np.cumsum(lengths) - lengths, lengths)
    arrays = ids, np.where(learned, ids, NOT_LEARNED), np.arange(len(ids)) - begins
    return dict(zip(FIELDS, arrays, strict=True))
