"""Ranges of files in the headers of HTTP. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from http.client import HTTPMessage

_CONTENT_RANGE = re.compile(r"bytes (\d+)-(\d+)/(\d+)")


def wanted(offset: int, length: int) -> str:
    """The header ``Range``."""
    return f"bytes={offset}-{offset + length - 1}"


def announced(
    headers: Mapping[str, str] | HTTPMessage, offset: int, length: int
) -> tuple[int, int] | None:
    """The sizes of a response's body and of the whole file; None if it is not the range that was requested."""
    if found := _CONTENT_RANGE.fullmatch(headers.get("content-range", "")):
        first, last, file_bytes = map(int, found.groups())
        is_right = (first, last + 1) == (offset, min(file_bytes, offset + length))
        return (last + 1 - first, file_bytes) if is_right else None
    size = headers.get("content-length", "")
    is_whole = offset == 0 and size.isdecimal() and int(size) <= length
    return (int(size), int(size)) if is_whole else None
