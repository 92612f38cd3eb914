"""Quantities as people type and read them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal

_PREFIXES = "kmgtp"
_SIZE = re.compile(rf"([0-9]{{1,20}}(?:\.[0-9]{{1,20}})?)\s*(?:([{_PREFIXES}])(i?))?b?")


def parse_size(text: str) -> int:
    """Bytes in ``500GB``, ``1.5 TiB``, ``64Gi`` or ``4096``. Units go by 1000, and with an ``i`` by 1024.

    Raises:
        ValueError: it is none of these.
    """
    found = _SIZE.fullmatch(text.strip().lower())
    if found is None or ("." in found[1] and not found[2]):
        raise ValueError(f"{text!r} is not a size such as 500GB or 1.5TiB")
    number, prefix, binary = found.groups()
    power = _PREFIXES.index(prefix) + 1 if prefix else 0
    return int(Decimal(number) * (1024 if binary else 1000) ** power)


def counted(number: int, noun: str) -> str:
    """Such as ``1 file`` or ``1,200 files``."""
    return f"{number:,} {noun}{'s'[: number != 1]}"


def first_of(names: Sequence[str], most: int) -> str:
    """Such as ``a, b and 1,200 more``."""
    more = len(names) - most
    return ", ".join(names[:most]) + (f" and {more:,} more" if more > 0 else "")
