"""Detects the encoding of text files and converts them to UTF-8.

Detection uses fixed rules instead of a statistical library, because it determines the samples, which must be identical
on every host and in every later version.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable
from typing import Final

from distroml.errors import InvalidDataset

UTF8: Final = "utf-8"
WESTERN: Final = "cp1252"
"""Latin-1 as Windows and browsers understand it, with the euro sign and typographic quotes."""
UNITS: Final = {"utf-16-le": "<u2", "utf-16-be": ">u2", "utf-32-le": "<u4", "utf-32-be": ">u4"}
"""The numpy dtype of a code unit, for the encodings in which a newline takes more than one byte."""

_MARKS: Final = (
    (codecs.BOM_UTF8, UTF8),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # starts with the UTF-16 LE mark, so it must come first
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
)
_STATEFUL: Final = ("iso2022", "utf-7", "hz", "unicode-escape", "raw-unicode-escape", "idna")
_ERRORS: Final = "distroml-damage"
_ASCII: Final = bytes(range(128))
_BYTES_PER_SEQUENCE: Final = 20
"""The minimum number of other high bytes per accidentally valid UTF-8 sequence (as in “CAFÉ”) in cp1252 text."""
_SHARP_S: Final = re.compile(rb"[a-z]\xdf[\x80-\xbf]")
"""An accidentally valid UTF-8 sequence that is too common in cp1252 text to count, as in „weiß“."""
_BYTES_PER_ODDITY: Final = 10
_ODD_IN_WESTERN: Final = re.compile(
    rb"[\x81\x83\x86-\x89\x8d\x8f\x90\x98\x9d\xa4\xa6\xa8\xac\xaf\xb8\xff]"  # hardly ever meant
    rb"|(?<=[a-z])[\x8a\x8c\x8e\x9f\xc0-\xd6\xd8-\xde]"  # a capital within a word
    rb"|(?<=[A-Za-z])[\x80\x95\x99\xa1-\xa3\xa5\xa7\xa9\xae\xb0-\xb3\xb6\xb9\xbc-\xbf\xd7\xf7\xfe](?=[A-Za-z])"  # a sign within one
    rb"|(?<![0-9 ])\x80(?![0-9 ]|[;,)\]])"  # euros without a number
    rb"|(?<![A-Za-z\xc0-\xff])[\xc3\xde\xf0\xfe](?![A-Za-z\xc0-\xfd])"  # letters that are no words
    rb"|[\xc0-\xff](?=[\xc0-\xff]{3})"  # words of another script
)


def _marked(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return "\udcff", error.end


codecs.register_error(_ERRORS, _marked)


def declared(name: str) -> str:
    """Return Python's canonical name for a user-specified encoding.

    Raises:
        InvalidDataset: the encoding is unknown, or its lines cannot be found without reading from the start of the
            file.
    """
    try:
        codec = codecs.lookup(name).name.removesuffix("-sig")
        usable = codec.startswith(("utf-16", "utf-32")) or (
            b"\r\n,a".decode(codec) == "\r\n,a" and not codec.startswith(_STATEFUL)
        )
    except (LookupError, ValueError):
        usable = False
    if not usable:
        raise InvalidDataset(
            f"Files in the encoding {name!r} cannot be read. Name one such as utf-8, utf-16, latin-1, cp1251 or shift_jis.",
            field="parsing.encoding",
        )
    return codec


def of_head(head: bytes, named: str | None = None) -> str:
    """Detect the encoding from a file's first bytes, or return "" if they do not reveal it.

    A byte-order mark takes precedence over the user's choice ``named``, which overrides the pattern of zero bytes.
    """
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    codec, by_zeros = declared(named) if named else "", _by_zeros(head)
    if codec in ("utf-16", "utf-32"):
        return by_zeros if by_zeros.startswith(codec) else f"{codec}-le"
    return codec or by_zeros


def _by_zeros(head: bytes) -> str:
    """Detect UTF-16 or UTF-32 from the zero bytes that spaces, digits and newlines have in any language."""
    zeros = [head[place::4].count(0) for place in range(4)]
    units = len(head) // 4
    if units and min(zeros[2], zeros[3]) >= 0.9 * units > 2 * zeros[0]:
        return "utf-32-le"
    if units and min(zeros[0], zeros[1]) >= 0.9 * units > 2 * zeros[3]:
        return "utf-32-be"
    even, odd = zeros[0] + zeros[2], zeros[1] + zeros[3]
    if max(even, odd) >= max(2, len(head) // 32, 4 * min(even, odd)):
        return "utf-16-le" if odd > even else "utf-16-be"
    return ""


def of_contents(blocks: Iterable[bytes]) -> str:
    """Decide whether a file that is not valid UTF-8 is cp1252 text or corrupt UTF-8, and return that encoding."""
    sequences = strays = oddities = 0
    for block in blocks:
        valid = block.decode(errors="ignore").encode()
        strays += len(block) - len(valid)
        sequences += len(valid.translate(None, _ASCII).decode())
        if len(valid) < len(block):
            oddities += len(_ODD_IN_WESTERN.findall(block))
            sequences -= len(_SHARP_S.findall(block))
    western = strays > max(sequences * _BYTES_PER_SEQUENCE, oddities * _BYTES_PER_ODDITY)
    return WESTERN if western else UTF8


def as_utf8(data: bytes, encoding: str) -> bytes:
    """Transcode ``data`` to UTF-8. Invalid input stays invalid in the output."""
    if encoding == UTF8:
        return data
    return data.decode(encoding, _ERRORS).encode(UTF8, "surrogatepass")


def is_utf8(data: bytes) -> bool:
    try:
        return data.isascii() or bool(data.decode())
    except UnicodeDecodeError:
        return False
