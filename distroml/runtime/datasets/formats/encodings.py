"""Which encoding a file of text has, and its bytes as UTF-8.

The rules are fixed, and no library's statistics: they decide the samples, which must be the same on every host and in
every later version.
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
"""The code units of the encodings in which a line does not end with one byte."""

_MARKS: Final = (
    (codecs.BOM_UTF8, UTF8),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # begins like the next
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
)
_STATEFUL: Final = ("iso2022", "utf-7", "hz", "unicode-escape", "raw-unicode-escape", "idna")
_ERRORS: Final = "distroml-damage"
_ASCII: Final = bytes(range(128))
_BYTES_PER_SEQUENCE: Final = 20
"""Western text has a valid sequence of UTF-8 by chance, as in “CAFÉ”, once in at least so many of its other high bytes."""
_SHARP_S: Final = re.compile(rb"[a-z]\xdf[\x80-\xbf]")
"""Such a sequence that is too common to count, as in „weiß“."""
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
    """Python's name for an encoding that the user has named.

    Raises:
        InvalidDataset: there is none, or lines in it cannot be found without reading from the file's start.
    """
    try:
        known = codecs.lookup(name).name.removesuffix("-sig")
        usable = known.startswith(("utf-16", "utf-32")) or (
            b"\r\n,a".decode(known) == "\r\n,a" and not known.startswith(_STATEFUL)
        )
    except (LookupError, ValueError):
        usable = False
    if not usable:
        raise InvalidDataset(
            f"Files in the encoding {name!r} cannot be read. Name one such as utf-8, utf-16, latin-1, cp1251 or shift_jis.",
            field="parsing.encoding",
        )
    return known


def of_head(head: bytes, named: str | None = None) -> str:
    """The encoding that a file's byte-order mark gives, or else its declaration, or its zero bytes; empty if none does."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    known, by_zeros = declared(named) if named else "", _by_zeros(head)
    if known in ("utf-16", "utf-32"):
        return by_zeros if by_zeros.startswith(known) else f"{known}-le"
    return known or by_zeros


def _by_zeros(head: bytes) -> str:
    """Spaces, digits and line ends have zeros in the same places, whatever the language."""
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
    """The encoding of a file that is not all UTF-8: Western if it reads well so, or else UTF-8 with damage."""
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
    """The same lines in UTF-8. What is damaged is not valid there either."""
    if encoding == UTF8:
        return data
    return data.decode(encoding, _ERRORS).encode(UTF8, "surrogatepass")


def is_utf8(data: bytes) -> bool:
    try:
        return data.isascii() or bool(data.decode())
    except UnicodeDecodeError:
        return False
