"""Parsing of durations in command-line options."""

from __future__ import annotations

import re
from typing import Final

from distroml.errors import InvalidRequest

_UNITS_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 7 * 86_400, "y": 365 * 86_400}
_PART: Final = r"([0-9]+(?:\.[0-9]+)?)\s*([smhdwy])\s*"
MAX_YEARS: Final = 100


def parse_duration(text: str, option: str) -> float:
    """Parse a duration such as ``90d`` or ``1h30m`` into seconds.

    Raises ``InvalidRequest``, naming ``option``, if the duration is malformed or too long.
    """
    if not re.fullmatch(f"({_PART})+", text.strip()):
        raise InvalidRequest(
            f"{option} '{text}' is not a duration such as 30m, 12h or 7d; the units are {', '.join(_UNITS_S)}."
        )
    seconds = sum(float(number) * _UNITS_S[unit] for number, unit in re.findall(_PART, text))
    if seconds > MAX_YEARS * _UNITS_S["y"]:
        raise InvalidRequest(f"{option} '{text}' is more than {MAX_YEARS} years.")
    return seconds
