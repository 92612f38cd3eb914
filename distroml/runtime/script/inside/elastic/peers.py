"""The collectives that the ranks of an elastic script use within a step.

Every exchange starts with the same fixed-size collective, which names its purpose. Ranks whose loops diverge therefore
get a clear error, whereas Gloo would abort the process on messages of different sizes.
"""

from __future__ import annotations

import struct

import msgspec
import torch
from blake3 import blake3

from distroml.common.decoders import decode_msgpack
from distroml.errors import DistroMLError
from distroml.runtime.script.inside.elastic.state.snapshot import ByRank
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

FIRST_BYTES = 16 * 1024
"""The payload size of the first collective, enough for a typical commit (mostly random generator states)."""
LARGE_BYTES = 32 * 1024
"""The size above which a value's digest is sent first, and its content only if the ranks differ."""
_HEADER = struct.Struct(">32sq")
_LEAVING = "the end of the loop"


def gather(group: RankGroup, occasion: str, data: bytes) -> list[bytes]:
    """Gather ``data`` of any size from all ranks, and return it in rank order.

    Args:
        occasion: a short label for this point of the loop, such as ``"backward()"``.

    Raises:
        CollectiveBroken: a rank has failed.
        DistroMLError: another rank is at a different point of its loop.
    """
    occasions = [_LEAVING]
    while _LEAVING in occasions:  # a rank that has left must have time to report its error
        occasions, sizes, rows = _begin(group, occasion, data)
    for rank, peer_occasion in enumerate(occasions):
        if peer_occasion != occasion:
            raise DistroMLError(
                f"Rank {group.rank} is at {occasion} while rank {rank} is at {peer_occasion}. All ranks must call backward() "
                "and run.mean() equally often in a step; put further backward passes under run.no_sync()."
            )
    if max(sizes) > FIRST_BYTES:
        rests = _rows(group, data[FIRST_BYTES:], max(sizes) - FIRST_BYTES)
        rows = [row + rest for row, rest in zip(rows, rests, strict=True)]
    return [row[_HEADER.size : _HEADER.size + size] for row, size in zip(rows, sizes, strict=True)]


def compare(group: RankGroup, occasion: str, mine: dict[str, bytes]) -> ByRank:
    """Exchange this rank's named values (``mine``) with all ranks, and return each name's values in rank order.

    A value that is identical on all ranks is collapsed to one entry.

    This raises the same errors as ``gather``.
    """
    brief = {
        name: (True, blake3(data).digest()) if len(data) > LARGE_BYTES else (False, data)
        for name, data in mine.items()
    }
    rows = gather(group, occasion, msgspec.msgpack.encode(brief))
    summaries = [decode_msgpack(row, type=dict[str, tuple[bool, bytes]]) for row in rows]
    by_rank: ByRank = {}
    for name in sorted(mine):
        entries = [summary[name] for summary in summaries]
        if all(entry == brief[name] for entry in entries):
            by_rank[name] = [mine[name]]
        elif any(is_digest for is_digest, _ in entries):
            by_rank[name] = gather(group, occasion, mine[name])
        else:
            by_rank[name] = [data for _, data in entries]
    return by_rank


def all_leave(group: RankGroup) -> bool:
    """Return whether all ranks are leaving the loop in this step, as with a common ``break``.

    Only a leaving rank calls this. Ranks that stay in the loop ignore the exchange.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    occasions, _, _ = _begin(group, _LEAVING, b"")
    return set(occasions) == {_LEAVING}


def _begin(
    group: RankGroup, occasion: str, data: bytes
) -> tuple[list[str], list[int], list[bytes]]:
    """Run an exchange's first collective, and return each rank's label, data size and raw message."""
    first = _HEADER.pack(occasion.encode(), len(data)) + data[:FIRST_BYTES]
    rows = _rows(group, first, _HEADER.size + FIRST_BYTES)
    occasions, sizes = zip(*map(_HEADER.unpack_from, rows), strict=True)
    return [label.rstrip(b"\0").decode() for label in occasions], list(sizes), rows


def _rows(group: RankGroup, data: bytes, size_bytes: int) -> list[bytes]:
    padded = torch.frombuffer(bytearray(data.ljust(size_bytes, b"\0")), dtype=torch.uint8)
    rows = tensor_view(group.all_gather(padded))
    return [bytes(rows[at : at + size_bytes]) for at in range(0, len(rows), size_bytes)]
