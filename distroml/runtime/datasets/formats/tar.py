"""A fast parser for tar archives: ustar, GNU long names and large sizes, and pax.

The standard library's ``tarfile`` takes some 30 µs for a member, several times what a whole sample may cost.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from itertools import repeat
from typing import Final

import numpy as np

from distroml.runtime.datasets.formats.tally import Broken

BLOCK: Final = 512
FILE: Final = b"0"
LINKS: Final = (b"1", b"2")
SPARSE: Final = b"S"
END: Final = b"end"
"""The member type reported for a block of zeros. More members can follow if archives were concatenated."""
MAX_EXTENSION_BYTES = 2**20
"""Limit on a long name, or on the pax records of one member."""

_HEADER = struct.Struct("100s24x12s20xc100x6s82xc166x")
_BLOCK_FIELDS = np.dtype(
    {
        "names": ["name", "size", "after_size", "kind", "magic", "prefix"],
        "formats": ["S100", "(11,)u1", "u1", "S1", "S5", "u1"],
        "offsets": [0, 124, 135, 156, 257, 345],
        "itemsize": BLOCK,
    }
)
_OCTAL = 8 ** np.arange(10, -1, -1)
_FILES = (b"0", b"\0", b"7")
_EXTENSIONS = (b"x", b"X", b"L", b"K", b"g")
_ZEROS = bytes(BLOCK)

Member = tuple[bytes, bytes, int, int]
"""A member's type, name, content offset and content size."""


def is_header(block: bytes) -> bool:
    """Return whether a block has a valid tar header checksum."""
    try:
        return int(block[148:156].strip(b" \0"), 8) == sum(block[:148]) + 256 + sum(block[156:])
    except ValueError:
        return False


def members(read: Callable[[int, int], bytes], end: int, *, checks: bool) -> Iterator[Member]:
    """Yield a tar archive's members up to offset ``end``, verifying header checksums if ``checks`` is set.

    ``read(start, stop)`` is called with increasing offsets only.
    """
    at = 0
    extended: dict[bytes, bytes] = {}
    while at < end:
        block = read(at, at + BLOCK)
        at += BLOCK
        if not block[0] and block == _ZEROS[: len(block)]:
            yield END, b"", at, 0
            continue
        if checks and not (len(block) == BLOCK and is_header(block)):
            raise Broken(_no_header(at - BLOCK, len(block)))
        name, digits, kind, magic, has_prefix = _HEADER.unpack(block)
        size = _number(extended[b"size"], 10) if b"size" in extended else _size(digits)
        if at + size > end:
            raise Broken("it is cut off")
        if kind in _EXTENSIONS:
            extended |= _extension(kind, size, at, read)
        else:
            name = name.partition(b"\0")[0]
            if has_prefix != b"\0" and magic == b"ustar\0":
                name = block[345:500].partition(b"\0")[0] + b"/" + name
            if extended:
                is_sparse = any(key.startswith(b"GNU.sparse.") for key in extended)
                name, kind = extended.get(b"path", name), SPARSE if is_sparse else kind
                extended = {}
            yield FILE if kind in _FILES else kind, name, at, size
        at += -size % BLOCK + size


def checked_members(data: bytes) -> Iterator[Member]:
    """Iterate over the members in data that ``members`` has already validated, skipping checksums."""
    return _plain_members(data) or members(lambda a, b: data[a:b], len(data), checks=False)


def _plain_members(data: bytes) -> Iterator[Member] | None:
    """Parse all headers at once with numpy, five times faster. Return None unless all are files with short names."""
    blocks = np.frombuffer(data, _BLOCK_FIELDS, len(data) // BLOCK)
    places = np.flatnonzero(blocks["magic"] == b"ustar")
    digits = blocks["size"][places] - np.uint8(ord("0"))
    sizes = digits @ _OCTAL
    # A member's contents can look like a header. The headers then do not chain from the first block to the last.
    ends = places + 1 + -(-sizes // BLOCK)
    if not (
        np.array_equal(np.append(0, ends), np.append(places, len(blocks)))
        and (digits < 8).all()
        and (blocks["after_size"][places] <= ord(" ")).all()
        and (blocks["kind"][places] == FILE).all()
        and not blocks["prefix"][places].any()
    ):
        return None
    names = blocks["name"][places].tolist()
    if b"\0" in b"".join(names):
        return None
    return zip(repeat(FILE), names, ((places + 1) * BLOCK).tolist(), sizes.tolist())


def _no_header(offset: int, length: int) -> str:
    if not offset:
        return "it is no tar archive"
    return "it is cut off" if length < BLOCK else f"the header at byte {offset:,} is damaged"


def _size(digits: bytes) -> int:
    if digits[0] == 0x80:
        return int.from_bytes(digits[1:], "big")
    return _number(digits.strip(b" \0") or b"0", 8)


def _number(digits: bytes, base: int) -> int:
    try:
        if digits.isdigit():
            return int(digits, base)
    except ValueError:
        pass
    raise Broken(f"a header has {digits[:20]!r} for a size")


def _extension(
    kind: bytes, size: int, at: int, read: Callable[[int, int], bytes]
) -> dict[bytes, bytes]:
    """Parse a GNU or pax extension header into attributes of the next member."""
    if size > MAX_EXTENSION_BYTES:
        raise Broken(f"the header at byte {at - BLOCK:,} has {size:,} bytes")
    if kind in (b"K", b"g"):
        return {}
    rest = read(at, at + size)
    if kind == b"L":
        return {b"path": rest.partition(b"\0")[0]}
    records = {}
    while rest.strip(b"\0"):
        digits = rest.partition(b" ")[0]
        length = max(_number(digits, 10), 1)
        key, _, value = rest[len(digits) + 1 : length - 1].partition(b"=")
        records[key], rest = value, rest[length:]
    return records
