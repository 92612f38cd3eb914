"""Parsing and formatting of human-readable quantities."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from decimal import Decimal
from itertools import groupby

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


def duration(seconds: float) -> str:
    """Format a time in its two largest units, as in ``4.2 s``, ``3 min 20 s`` or ``26 h 5 min``."""
    minutes, rest = divmod(round(max(0.0, seconds)), 60)
    if not minutes:
        return f"{max(0.0, seconds):.{1 + (seconds < 0.1)}f} s" if rest < 10 else f"{rest} s"
    return f"{minutes} min {rest} s" if minutes < 60 else f"{minutes // 60} h {minutes % 60} min"


def first_of(names: Sequence[str], most: int) -> str:
    """Join the first ``most`` names and count the rest, as in ``a, b and 1,200 more``."""
    more = len(names) - most
    return ", ".join(names[:most]) + (f" and {more:,} more" if more > 0 else "")


def numbered(noun: str, numbers: Collection[int], most: int = 8) -> str:
    """Name things by their numbers, with up to ``most`` ranges, as in ``rank 1`` or ``ranks 0-2, 5``.

    Those in further ranges are counted.
    """
    ordered = enumerate(sorted(set(numbers)))
    runs = [[number for _, number in run] for _, run in groupby(ordered, lambda at: at[1] - at[0])]
    listed = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs[:most]]
    more = f" and {count:,} more" if (count := sum(map(len, runs[most:]))) else ""
    return f"{noun}{'s'[: len(set(numbers)) != 1]} {', '.join(listed)}{more}"
