"""Pure checks of a node's timeouts against network round-trip times."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from distroml.errors import ConfigError
from distroml.model.reports import TooFar
from distroml.node.config.settings import MAX_ROUND_TRIP_MS, NodeSettings

ROUND_TRIPS: Final = 6
"""The minimum number of round trips in an election timeout or a node timeout.

Packet loss or TCP slow start can delay a heartbeat by about half as many.
"""
NEAR_MS: Final = 50
"""The round-trip time that is tolerated when ``round_trip_ms`` is not set."""
TOLERANCE: Final = 1.1
_TIMEOUTS: Final = ("election_timeout_ms", "node_timeout_ms")


def check_round_trip(settings: NodeSettings) -> None:
    """Raise ConfigError if a timeout is too short for ``round_trip_ms``."""
    least_ms = ROUND_TRIPS * settings.round_trip_ms
    for field in _TIMEOUTS:
        if (given_ms := getattr(settings, field)) < least_ms:
            raise ConfigError(
                f"{field} ({given_ms}) must be at least {least_ms}, which is {ROUND_TRIPS} times round_trip_ms "
                f"({settings.round_trip_ms}), or one lost packet counts as a failure.",
                field=field,
            )


def too_far(settings: NodeSettings, round_trips_s: Mapping[str, float | None]) -> TooFar | None:
    """Describe the most distant voter if its round trip exceeds what the settings allow.

    The result includes flags that would fix this, if there are any. Return None if all measured round trips are short
    enough.
    """
    known = [(round(s * 1000), voter) for voter, s in round_trips_s.items() if s is not None]
    longest_ms, voter = max(known, default=(0, ""))
    allowed_ms = min(
        max(settings.round_trip_ms, NEAR_MS),
        *(getattr(settings, field) // ROUND_TRIPS for field in _TIMEOUTS),
    )
    if longest_ms <= allowed_ms * TOLERANCE:
        return None
    wanted_ms = NEAR_MS * math.ceil(longest_ms / TOLERANCE / NEAR_MS)
    flags = _flags(settings, wanted_ms) if wanted_ms <= MAX_ROUND_TRIP_MS else ""
    return TooFar(voter=voter, round_trip_ms=longest_ms, allowed_ms=allowed_ms, flags=flags)


def _flags(settings: NodeSettings, round_trip_ms: int) -> str:
    least_ms = ROUND_TRIPS * round_trip_ms
    short = [field for field in _TIMEOUTS if getattr(settings, field) < least_ms]
    raised = (f" --{field.replace('_', '-')} {least_ms}" for field in short)
    return f"--round-trip-ms {round_trip_ms}{''.join(raised)}"
