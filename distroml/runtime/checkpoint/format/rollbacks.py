"""The file beside a run's checkpoints that says which of them a rollback took out of use. Pure.

The log knows that, but an import and the recovery from a backup have only the store, and the files stay for a while.
"""

from __future__ import annotations

from typing import Final

import msgspec

from distroml.errors import UNDECODABLE
from distroml.model.jobs.health import Cutoff

ROLLBACKS_FILE: Final = "ROLLBACKS"
MAX_ROLLBACKS_BYTES: Final = 64 * 1024


def encode_rollbacks(cutoffs: tuple[Cutoff, ...]) -> bytes:
    return msgspec.json.encode(cutoffs) + b"\n"


def decode_rollbacks(data: bytes) -> tuple[Cutoff, ...]:
    """Raises ValueError if the bytes are no such file."""
    try:
        return msgspec.json.decode(data, type=tuple[Cutoff, ...])
    except UNDECODABLE as error:
        raise ValueError(
            f"{ROLLBACKS_FILE} of its run cannot be read ({error}), so it may be damaged; delete that file to use it anyway"
        ) from None
