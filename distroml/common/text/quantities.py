"""Parsing and formatting of human-readable quantities."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal

_PREFIXES = "kmgtp"
_SIZE = re.compile(rf"([0-9]{{1,20}}(?:\.[0-9]{{1,20}})?)\s*(?:([{_PREFIXES}])(i?))?b?")


def parse_size(text: str) -> int:
    """Parse a size such as ``500GB``, ``1.5 TiB``, ``64Gi`` or ``4096`` into bytes.

    Units are powers of 1000, or of 1024 if they contain an ``i``.

    Raises:
        ValueError: it is none of these.
    """
    match = _SIZE.fullmatch(text.strip().lower())
    if match is None or ("." in match[1] and not match[2]):
        raise ValueError(f"{text!r} is not a size such as 500GB or 1.5TiB")
    number, prefix, binary = match.groups()
    power = _PREFIXES.index(prefix) + 1 if prefix else 0
    return int(Decimal(number) * (1024 if binary else 1000) ** power)


def counted(number: int, noun: str) -> str:
    """Format a count with its noun, as in ``1 file`` or ``1,200 files``."""
    return f"{number:,} {noun}{'s'[: number != 1]}"


def first_of(names: Sequence[str], most: int) -> str:
    """Join the first ``most`` names and count the rest, as in ``a, b and 1,200 more``."""
    more = len(names) - most
    return ", ".join(names[:most]) + (f" and {more:,} more" if more > 0 else "")
