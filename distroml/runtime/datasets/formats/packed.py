"""Several documents in one sample, as causal language models take them. Pure.

Stored are the ids, a bit for each that is learned, and the lengths of the documents: a tenth of the three arrays.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.formats.interface import Sample

SETTING: Final = "packed"
"""Says that the records of the format ``samples`` are these, and the type of their ids."""
INPUT_IDS: Final = "input_ids"
FIELDS: Final = (INPUT_IDS, "labels", "position_ids")
NOT_LEARNED: Final = -100

_decode: Final = msgspec.msgpack.Decoder(tuple[bytes, bytes, list[int]]).decode


def is_packed(sample: Mapping[str, Any]) -> bool:
    return all(name in sample for name in FIELDS)


def encoded(ids: NDArray[Any], learned: NDArray[np.bool_], lengths: Sequence[int]) -> bytes:
    return msgspec.msgpack.encode((ids.tobytes(), np.packbits(learned).tobytes(), lengths))


def sample_of(dtype: np.dtype[Any], data: bytes | memoryview) -> Sample:
    stored, bits, lengths = _decode(data)
    ids = np.frombuffer(stored, dtype).astype(np.int64)
    if sum(lengths) != len(ids) or min(lengths, default=0) < 1:
        raise ValueError("the lengths of a sample's documents do not add up")
    learned = np.unpackbits(np.frombuffer(bits, np.uint8), count=len(ids))
    begins = np.repeat(np.cumsum(lengths) - lengths, lengths)
    arrays = ids, np.where(learned, ids, NOT_LEARNED), np.arange(len(ids)) - begins
    return dict(zip(FIELDS, arrays, strict=True))
