"""Rewrites backslash escapes in CSV lines so that Python's ``csv`` module parses them correctly.

Its own ``escapechar`` drops the backslash of ``C:\\dir`` in a value that Spark leaves unquoted, and reads ``\\t`` as ``t``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

_HIDDEN: Final = 0xDC00
"""The first of the lone surrogates that replace escaped characters during parsing. Decoded lines never have them."""
_SHOWN: Final = {_HIDDEN + code: code for code in range(128)}
_HIDDEN_ENDS: Final = (chr(_HIDDEN + ord("\n")), chr(_HIDDEN + ord("\r")))
_LETTERS: Final = {"t": "\t", "n": "\n", "r": "\r", "b": "\b", "f": "\f", "v": "\v"}
_ESCAPE: Final = re.compile(r"\\([tnrbfv\t\n\r -/:-@\[-`{-~])")
r"""Matches an escape. A backslash before another letter or digit is kept, as in the missing value ``\N``."""


def hidden(lines: Iterable[str]) -> Iterator[str]:
    """Replace escaped characters with placeholders so that they do not split values or rows. ``shown`` undoes this."""
    pending: list[str] = []
    for line in lines:
        pending.append(
            _ESCAPE.sub(lambda match: chr(_HIDDEN + ord(_LETTERS.get(match[1], match[1]))), line)
        )
        if not pending[-1].endswith(_HIDDEN_ENDS):
            yield "".join(pending)
            pending.clear()
    if pending:
        yield "".join(pending)


def shown(cells: list[str]) -> list[str]:
    """Restore the escaped characters that ``hidden`` replaced with placeholders."""
    return [cell.translate(_SHOWN) for cell in cells]


def doubled(lines: Iterable[str], delimiter: str, quote: str) -> Iterator[str]:
    """Convert backslash escapes inside quoted values to standard CSV: doubled quotes and single backslashes."""
    value = re.compile(
        rf"(?<![^{re.escape(delimiter)}]){quote}((?:[^{quote}\\]+|\\.?|{quote}{quote})*)({quote}?)",
        re.DOTALL,
    )
    is_open = False

    def rewritten(match: re.Match[str]) -> str:
        nonlocal is_open
        is_open = not match[2]
        parts = (part.replace(f"\\{quote}", 2 * quote) for part in match[1].split("\\\\"))
        return quote + "\\".join(parts) + match[2]

    for line in lines:
        opening = quote * is_open
        yield value.sub(rewritten, opening + line)[len(opening) :]
