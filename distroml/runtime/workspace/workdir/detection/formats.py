"""Detects truncated files from their format, reading little of them and never executing their contents.

The hooks in a script's process load this file by path, so it must run on Python 3.8 and import nothing from DistroML.
"""

from __future__ import annotations

import io
import json
import math
import os
import pickletools
import re
from typing import Final

HEAD_BYTES = 4096
MAX_PARSED_BYTES = 4 * 1024**2
_ZIP_END: Final = b"PK\x05\x06"
_ZIP_END_BYTES, _ZIP_COMMENT_BYTES = 22, 65_535
_PICKLE: Final = re.compile(rb"\x80[\x04\x05]\x95.{4}\0{4}", re.DOTALL)
_ARRAY: Final = re.compile(
    rb"\x93NUMPY\x01.{3}\{'descr': '[<>|][biufc](\d+)'.*?'shape': \(([\d, ]*)\).*?\n", re.DOTALL
)
_NEVER_EMPTY: Final = (".pt", ".pth", ".ckpt", ".safetensors", ".json", ".pkl", ".npy", ".npz")


def is_complete(path: str, descriptor: int, size_bytes: int) -> bool | None:
    """Return whether a file is complete, or None if its format does not show that."""
    head = os.pread(descriptor, HEAD_BYTES, 0)
    try:
        if not head:
            return False if path.endswith(_NEVER_EMPTY) else None
        if head.startswith(b"PK\x03\x04"):
            return _zip(descriptor, size_bytes)
        if array := _ARRAY.match(head):
            count = math.prod(map(int, re.findall(rb"\d+", array[2])))
            return size_bytes >= array.end() + count * int(array[1])
        if head[4:10] == b'\0\0\0\0{"':
            return _safetensors(descriptor, size_bytes, int.from_bytes(head[:8], "little"))
        if size_bytes > MAX_PARSED_BYTES:
            return None
        if _PICKLE.match(head) and b"joblib" not in head:  # joblib embeds raw arrays in the pickle
            stream = io.BytesIO(os.pread(descriptor, size_bytes, 0))
            for _ in pickletools.genops(stream):
                pass
            return stream.tell() == size_bytes or None
        if head.startswith((b'{"', b"{\n")) or (path.endswith(".json") and head[:1] in b"[{"):
            text = os.pread(descriptor, size_bytes, 0).decode(errors="replace").rstrip()
            return json.JSONDecoder().raw_decode(text)[1] == len(text) or None
    except ValueError:
        return False
    except (LookupError, TypeError, RecursionError, OverflowError):
        pass  # only the first bytes resembled that format
    return None


def is_lines(descriptor: int) -> bool:
    """Return whether a file starts with lines of text, as a log does."""
    head = os.pread(descriptor, HEAD_BYTES, 0)
    return b"\n" in head and b"\0" not in head and not head.startswith((b"{\n", b"[\n"))


def _zip(descriptor: int, size_bytes: int) -> bool | None:
    """Check that a zip file, as written by ``torch.save`` or ``numpy.savez``, ends with its central directory."""
    length = min(size_bytes, _ZIP_END_BYTES + _ZIP_COMMENT_BYTES)
    tail = os.pread(descriptor, length, size_bytes - length)
    at = tail.rfind(_ZIP_END)
    end = at + _ZIP_END_BYTES
    if at < 0 or end > length:
        return False
    return end + int.from_bytes(tail[end - 2 : end], "little") == length or None


def _safetensors(descriptor: int, size_bytes: int, header_bytes: int) -> bool | None:
    if header_bytes > MAX_PARSED_BYTES:
        return None
    header = json.loads(os.pread(descriptor, header_bytes, 8))
    ends = [int(info["data_offsets"][1]) for name, info in header.items() if name != "__metadata__"]
    # Some versions preallocate the file, so a full size does not prove that it is complete.
    return False if size_bytes < 8 + header_bytes + max(ends, default=0) else None
