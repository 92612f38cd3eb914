"""Deterministic serializers for git's index, pack and config files.

The formats are described in gitformat-index(5), gitformat-pack(5) and git-config(1). Git itself would include
timestamps, inodes and its choice of deltas; these pure functions return identical bytes for identical input.
"""

from __future__ import annotations

import hashlib
import os
import re
import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

LINK: Final = 0o120000
SUBMODULE: Final = 0o160000
_PACK_TYPES: Final = {"commit": 1, "tree": 2, "blob": 3, "tag": 4}
_ASSUME_UNCHANGED: Final = 0x8000
_EXTENDED: Final = 0x4000
_INTENT_TO_ADD: Final = 0x2000
_LONG_NAME: Final = 0xFFF


class Object(NamedTuple):
    kind: str
    data: bytes


class IndexEntry(NamedTuple):
    path: str
    mode: int
    oid: str
    stage: int = 0
    assume_unchanged: bool = False
    intent_to_add: bool = False


def oid_of(obj: Object, algorithm: str) -> str:
    return _digest(f"{obj.kind} {len(obj.data)}\0".encode() + obj.data, algorithm).hex()


def index(entries: Iterable[IndexEntry], algorithm: str) -> bytes:
    """Serialize a git index. It has no timestamps or sizes, so that git compares file contents."""
    ordered = sorted((os.fsencode(entry.path), entry.stage, entry) for entry in entries)
    # Some libraries read only version 2.
    version = 3 if any(entry.intent_to_add for _, _, entry in ordered) else 2
    data = bytearray(struct.pack(">4sII", b"DIRC", version, len(ordered)))
    for name, stage, entry in ordered:
        flags = min(len(name), _LONG_NAME) | stage << 12
        flags |= _ASSUME_UNCHANGED * entry.assume_unchanged | _EXTENDED * entry.intent_to_add
        record = struct.pack(">24xI12x", entry.mode) + bytes.fromhex(entry.oid) + flags.to_bytes(2)
        record += _INTENT_TO_ADD.to_bytes(2) * entry.intent_to_add + name
        data += record + bytes(8 - len(record) % 8)
    return bytes(data) + _digest(data, algorithm)


def pack(objects: Mapping[str, Object], algorithm: str) -> dict[str, bytes]:
    """Serialize objects as a pack (under 2 GiB) and its index, and return the contents of both by file name."""
    oids = sorted(objects)
    data = bytearray(struct.pack(">4sII", b"PACK", 2, len(oids)))
    checksums, offsets = [], []
    for oid in oids:
        record = _pack_header(objects[oid]) + zlib.compress(objects[oid].data, 1)
        checksums.append(zlib.crc32(record))
        offsets.append(len(data))
        data += record
    digest = _digest(data, algorithm)
    first_bytes = [int(oid[:2], 16) for oid in oids]
    fanout = [bisect_right(first_bytes, byte) for byte in range(256)]
    listing = struct.pack(">4sI256I", b"\xfftOc", 2, *fanout) + bytes.fromhex("".join(oids))
    listing += struct.pack(f">{2 * len(oids)}I", *checksums, *offsets) + digest
    return {
        f"pack-{digest.hex()}.pack": bytes(data) + digest,
        f"pack-{digest.hex()}.idx": listing + _digest(listing, algorithm),
    }


def _pack_header(obj: Object) -> bytes:
    rest, low = divmod(len(obj.data), 16)
    header = bytearray([_PACK_TYPES[obj.kind] << 4 | low])
    while rest:
        header[-1] |= 0x80
        rest, low = divmod(rest, 128)
        header.append(low)
    return bytes(header)


def config(settings: Mapping[str, str]) -> bytes:
    """Serialize a git config file from settings with dotted names, such as ``remote.origin.url``."""
    sections: dict[str, str] = {}
    for name, value in settings.items():
        section, *middle, key = name.split(".")
        heading = f"[{section} {_quoted('.'.join(middle))}]" if middle else f"[{section}]"
        text = value if re.fullmatch(r"[\w.:/@~+*-]+", value) else _quoted(value)
        sections[heading] = sections.get(heading, "") + f"\t{key} = {text}\n"
    return os.fsencode("".join(f"{heading}\n{lines}" for heading, lines in sections.items()))


def _quoted(text: str) -> str:
    return '"' + re.sub(r'["\\]', r"\\\g<0>", text).replace("\n", r"\n") + '"'


def pattern_for(path: str) -> str:
    """Return a ``.gitignore`` pattern that matches ``path``."""
    return "/" + re.sub(r"[\\*?\[ ]", r"\\\g<0>", path).replace("\n", "?")


def _digest(data: bytes | bytearray, algorithm: str) -> bytes:
    return hashlib.new(algorithm, data, usedforsecurity=False).digest()
