"""The ``ROLLBACKS`` file, which records the checkpoints of a run that rollbacks invalidated.

The log has the same information, but imports and recovery from a backup see only the store, where invalidated
checkpoints remain for a while.
"""

from __future__ import annotations

from typing import Final

import msgspec

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE
from distroml.model.jobs.health import Cutoff

ROLLBACKS_FILE: Final = "ROLLBACKS"
MAX_ROLLBACKS_BYTES: Final = 64 * 1024


def encode_rollbacks(cutoffs: tuple[Cutoff, ...]) -> bytes:
    return msgspec.json.encode(cutoffs) + b"\n"


def decode_rollbacks(data: bytes) -> tuple[Cutoff, ...]:
    """Parse a ``ROLLBACKS`` file. Raises ValueError if it is malformed."""
    try:
        return decode_json(data, type=tuple[Cutoff, ...])
    except UNDECODABLE as error:
        raise ValueError(
            f"{ROLLBACKS_FILE} of its run cannot be read ({error}), so it may be damaged; delete that file to use it anyway"
        ) from None
