"""Formatting and validation of HTTP range headers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from http.client import HTTPMessage

_CONTENT_RANGE = re.compile(r"bytes (\d+)-(\d+)/(\d+)")


def wanted(offset: int, length: int) -> str:
    """Return the ``Range`` header value that requests ``length`` bytes from ``offset``."""
    return f"bytes={offset}-{offset + length - 1}"


def announced(
    headers: Mapping[str, str] | HTTPMessage, offset: int, length: int
) -> tuple[int, int] | None:
    """Return the sizes of a response's body and of the whole file, or None if it is not the requested range."""
    if match := _CONTENT_RANGE.fullmatch(headers.get("content-range", "")):
        first, last, file_bytes = map(int, match.groups())
        is_right = (first, last + 1) == (offset, min(file_bytes, offset + length))
        return (last + 1 - first, file_bytes) if is_right else None
    size = headers.get("content-length", "")
    is_whole = offset == 0 and size.isdecimal() and int(size) <= length
    return (int(size), int(size)) if is_whole else None
