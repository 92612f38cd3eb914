"""The table that finds the models' weights among a rank's blobs, without its pickles. It does no I/O.

A rank's outline blob has four parts:

1. A pickle, which only a restart reads.
2. The table: a list of ``Model`` as JSON.
3. The digests of the table's **sources**, which are blobs with a tensor's elements in row-major, little-endian order.
4. ``FOOTER``.

The table refers to a source by its index, so it stays the same from step to step.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np
from blake3 import blake3
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, CorruptCheckpoint
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.shard_file import Shape

FOOTER: Final = struct.Struct("<QQ8s")
"""The sizes of the table and of the digests, and ``_MAGIC``."""
_MAGIC: Final = b"DMLTABLE"
_DIGEST_BYTES: Final = 16
_ROW_WORDS: Final = 1021


class Part(Struct, frozen=True, omit_defaults=True):
    """Some elements of a tensor that one rank has."""

    source: int
    region: Region
    """Their place in the whole tensor, which has its own shape here, or is flattened."""
    within: Region | None = None
    """Their place in the source, unless they fill it."""


class Entry(Struct, frozen=True, omit_defaults=True):
    """A tensor of a ``state_dict``."""

    dtype: str
    """Its name in safetensors."""
    shape: Shape
    parts: list[Part]
    is_parameter: bool = False


class Model(Struct, frozen=True, kw_only=True):
    """What one rank has of a model's ``state_dict``. The keys are those of the model without its wrappers."""

    name: str
    """The script's variable, or "model N" under a framework."""
    is_optimized: bool
    """Whether an optimizer is known to update it, which tells it from a moving average."""
    entries: dict[str, Entry]
    left_out: dict[str, str]
    """The other keys, each with a reason such as "is no tensor"."""


def encode(models: Sequence[Model]) -> bytes:
    return msgspec.json.encode(models)


def append(outline: bytearray, table: bytes, sources: Sequence[bytes]) -> None:
    """Add an encoded table and the digests of its sources to an outline's pickle."""
    digests = b"".join(sources)
    outline += table + digests + FOOTER.pack(len(table), len(digests), _MAGIC)


def decode(outline: memoryview) -> tuple[list[Model], list[bytes]]:
    """Return an outline's table and the digests of its sources, or raise ``CorruptCheckpoint``."""
    end = len(outline) - FOOTER.size
    if end < 0 or bytes(outline[-len(_MAGIC) :]) != _MAGIC:
        raise CorruptCheckpoint("it has no table of its weights.")
    table_bytes, digests_bytes, _ = FOOTER.unpack(outline[end:])
    begin = end - digests_bytes
    try:
        models = decode_json(outline[begin - table_bytes : begin], type=list[Model])
    except UNDECODABLE as error:
        raise CorruptCheckpoint(f"the table of its weights cannot be read ({error}).") from None
    starts = range(begin, end, _DIGEST_BYTES)
    return models, [bytes(outline[start : start + _DIGEST_BYTES]) for start in starts]


def digest_of(blob: memoryview) -> bytes:
    """Return the digest that names a blob, as the ranks compute it with torch on their devices.

    The blob is laid out in rows of 64-bit words. The hash covers its size, the sums of the columns and of the rows, and
    the bytes that fill no row.
    """
    end = len(blob) - len(blob) % (8 * _ROW_WORDS)
    digest = blake3(len(blob).to_bytes(8))
    if end:
        rows = np.frombuffer(blob[:end], "<u8").reshape(-1, _ROW_WORDS)
        digest.update(rows.sum(0).tobytes()).update(rows.sum(1).tobytes())
    return digest.update(bytes(blob[end:])).digest(_DIGEST_BYTES)
