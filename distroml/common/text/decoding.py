"""Decoding of files and request bodies in the encodings and line endings that editors commonly produce."""

from __future__ import annotations

import json

_END_MARKS = "\0\x1a"
"""Characters that fixed-size buffers (NUL) and old editors (Ctrl-Z) leave after the last line."""


class Unreadable(ValueError):
    """A document, or a value in it, cannot be parsed.

    Args:
        reason: what is wrong and how to fix it, phrased as the end of a sentence.
        line: the line number of the error, starting at 1.
        field: the dotted path of the affected field.
    """

    def __init__(self, reason: str, *, line: int | None = None, field: str | None = None) -> None:
        super().__init__(f"line {line}: {reason}" if line else reason)
        self.line, self.field = line, field


def decode(raw: bytes) -> str:
    """Decode UTF-8, or UTF-16 or UTF-32 as detected by a BOM or zero bytes, and normalize line
    endings.

    Raises:
        Unreadable: it is in none of these.
    """
    encoding = json.detect_encoding(raw)
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        if encoding.startswith("utf-8"):
            reason = f"not UTF-8 text (byte 0x{raw[error.start]:02X}); save the file as UTF-8"
            raise Unreadable(reason, line=raw.count(b"\n", 0, error.start) + 1) from None
        raise Unreadable(
            f"begins as {encoding.upper()} text, but the rest is not valid in that encoding"
        ) from None
    return _without_end_marks(text.replace("\r\n", "\n").replace("\r", "\n"))


def recoded(raw: bytes) -> bytes:
    """Re-encode ``raw`` as UTF-8 with LF line endings. Undecodable data is returned unchanged."""
    try:
        return decode(raw).encode()
    except Unreadable:
        return raw


def saved_as(raw: bytes) -> str:
    """Return a hint about an encoding or line ending that other libraries may reject, or "" for plain UTF-8."""
    encoding = json.detect_encoding(raw)
    if encoding == "utf-8-sig":
        how = "with a byte-order mark"
    elif encoding != "utf-8":
        how = f"as {encoding.upper()}"
    elif b"\r" in raw and b"\n" not in raw:
        how = "with classic Mac line endings (CR)"
    else:
        return ""
    return f" It is saved {how}; save it as plain UTF-8."


def _without_end_marks(text: str) -> str:
    content = text.rstrip(_END_MARKS + " \t\n")
    end = text[len(content) :]
    return content + "\n" if any(mark in end for mark in _END_MARKS) else text
