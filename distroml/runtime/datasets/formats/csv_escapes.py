"""Backslashes in tables, rewritten so that Python's ``csv`` reads them. Pure.

Its own ``escapechar`` drops the backslash of ``C:\\dir`` in a value that Spark leaves unquoted, and reads ``\\t`` as ``t``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

_HIDDEN: Final = 0xDC00
"""Lone surrogates, which no decoded line has, stand for escaped characters while a row is split."""
_SHOWN: Final = {_HIDDEN + code: code for code in range(128)}
_HIDDEN_ENDS: Final = (chr(_HIDDEN + ord("\n")), chr(_HIDDEN + ord("\r")))
_LETTERS: Final = {"t": "\t", "n": "\n", "r": "\r", "b": "\b", "f": "\f", "v": "\v"}
_ESCAPE: Final = re.compile(r"\\([tnrbfv\t\n\r -/:-@\[-`{-~])")
"""Before other letters and digits a backslash stays, and so does the ``\\N`` of a missing value."""


def hidden(lines: Iterable[str]) -> Iterator[str]:
    """Lines in which nothing that is escaped parts values or rows. ``shown`` restores it."""
    begun: list[str] = []
    for line in lines:
        begun.append(
            _ESCAPE.sub(lambda one: chr(_HIDDEN + ord(_LETTERS.get(one[1], one[1]))), line)
        )
        if not begun[-1].endswith(_HIDDEN_ENDS):
            yield "".join(begun)
            begun.clear()
    if begun:
        yield "".join(begun)


def shown(cells: list[str]) -> list[str]:
    return [cell.translate(_SHOWN) for cell in cells]


def doubled(lines: Iterable[str], delimiter: str, quote: str) -> Iterator[str]:
    """Lines whose quoted values have doubled quotes for escaped ones, and single backslashes for doubled ones."""
    value = re.compile(
        rf"(?<![^{re.escape(delimiter)}]){quote}((?:[^{quote}\\]+|\\.?|{quote}{quote})*)({quote}?)",
        re.DOTALL,
    )
    is_open = False

    def rewritten(found: re.Match[str]) -> str:
        nonlocal is_open
        is_open = not found[2]
        parts = (part.replace(f"\\{quote}", 2 * quote) for part in found[1].split("\\\\"))
        return quote + "\\".join(parts) + found[2]

    for line in lines:
        opening = quote * is_open
        yield value.sub(rewritten, opening + line)[len(opening) :]
