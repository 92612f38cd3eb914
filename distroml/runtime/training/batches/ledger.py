"""The sample ledger: a rolling digest of the sample ids that each step consumed.

Each logical shard's ids are hashed where they are read. The ranks exchange the hashes with the step's metadata, and
every rank chains them. The ledger is part of the state, so a repeated step counts once and a lost step does not count.
Two runs with the same digest have seen the same samples in the same steps.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable

NO_IDS = (0.0, 0.0)
EMPTY_LEDGER = ""


def digest_ids(ids: bytes) -> tuple[float, float]:
    """Return a 64-bit hash of one shard's sample ids, as two floats that each hold 32 bits exactly."""
    high, low = struct.unpack(">II", hashlib.blake2b(ids, digest_size=8).digest())
    return float(high), float(low)


def advance(ledger: str, step: int, ids: Iterable[tuple[float, float]]) -> str:
    """Return the rolling SHA-256 digest ``ledger``, extended by one step.

    ``ids`` holds the result of ``digest_ids`` for each logical shard, in shard order.
    """
    chain = hashlib.sha256(ledger.encode())
    chain.update(struct.pack(">q", step))
    for high, low in ids:
        chain.update(struct.pack(">II", int(high), int(low)))
    return chain.hexdigest()
