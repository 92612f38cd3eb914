"""What the ranks of a generation exchange within steps.

Every exchange begins with the same collective, which says what it is for. So ranks whose loops
diverge get a clear error; with messages of different sizes Gloo would end the process.
"""

from __future__ import annotations

import struct

import msgspec
import torch
from blake3 import blake3

from distroml.errors import DistroMLError
from distroml.runtime.script.elastic.snapshots.snapshot import ByRank
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

FIRST_BYTES = 16 * 1024
"""Sent in the first collective: enough for the usual end of a step, which is mostly random generators."""
LARGE_BYTES = 32 * 1024
"""For larger objects only the digest is sent, and the content only if ranks differ."""
_HEADER = struct.Struct(">32sq")
_LEAVING = "the end of the loop"


def gather(group: RankGroup, occasion: str, data: bytes) -> list[bytes]:
    """The ``data`` of each rank, of whatever size.

    Args:
        occasion: where in its loop the rank is, in a few words.

    Raises:
        CollectiveBroken: a rank is gone.
        DistroMLError: another rank is elsewhere.
    """
    occasions = [_LEAVING]
    while _LEAVING in occasions:  # a rank that has left must have time to report its error
        occasions, sizes, rows = _begin(group, occasion, data)
    for rank, theirs in enumerate(occasions):
        if theirs != occasion:
            raise DistroMLError(
                f"Rank {group.rank} is at {occasion} while rank {rank} is at {theirs}. All ranks must call backward() "
                "and run.mean() equally often in a step; put further backward passes under run.no_sync()."
            )
    if max(sizes) > FIRST_BYTES:
        rests = _rows(group, data[FIRST_BYTES:], max(sizes) - FIRST_BYTES)
        rows = [row + rest for row, rest in zip(rows, rests, strict=True)]
    return [row[_HEADER.size : _HEADER.size + size] for row, size in zip(rows, sizes, strict=True)]


def compare(group: RankGroup, occasion: str, mine: dict[str, bytes]) -> ByRank:
    """What the ranks have under each name; raises as ``gather`` does."""
    brief = {
        name: (True, blake3(data).digest()) if len(data) > LARGE_BYTES else (False, data)
        for name, data in mine.items()
    }
    rows = gather(group, occasion, msgspec.msgpack.encode(brief))
    told = [msgspec.msgpack.decode(row, type=dict[str, tuple[bool, bytes]]) for row in rows]
    found: ByRank = {}
    for name in sorted(mine):
        entries = [one[name] for one in told]
        if all(entry == brief[name] for entry in entries):
            found[name] = [mine[name]]
        elif any(is_digest for is_digest, _ in entries):
            found[name] = gather(group, occasion, mine[name])
        else:
            found[name] = [data for _, data in entries]
    return found


def all_leave(group: RankGroup) -> bool:
    """For a rank that leaves its loop within a step: whether all do, as with a ``break``. Those that do not take no notice.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    occasions, _, _ = _begin(group, _LEAVING, b"")
    return set(occasions) == {_LEAVING}


def _begin(
    group: RankGroup, occasion: str, data: bytes
) -> tuple[list[str], list[int], list[bytes]]:
    """The first collective: each rank's occasion, the size of its data, and all that it has sent."""
    first = _HEADER.pack(occasion.encode(), len(data)) + data[:FIRST_BYTES]
    rows = _rows(group, first, _HEADER.size + FIRST_BYTES)
    occasions, sizes = zip(*map(_HEADER.unpack_from, rows), strict=True)
    return [one.rstrip(b"\0").decode() for one in occasions], list(sizes), rows


def _rows(group: RankGroup, data: bytes, size_bytes: int) -> list[bytes]:
    padded = torch.frombuffer(bytearray(data.ljust(size_bytes, b"\0")), dtype=torch.uint8)
    rows = tensor_view(group.all_gather(padded))
    return [bytes(rows[at : at + size_bytes]) for at in range(0, len(rows), size_bytes)]
