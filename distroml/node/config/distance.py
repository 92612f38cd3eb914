"""Which round trips a node's timeouts allow for, and which settings a longer one needs. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from distroml.errors import ConfigError
from distroml.model.reports import TooFar
from distroml.node.config.settings import MAX_ROUND_TRIP_MS, NodeSettings

ROUND_TRIPS: Final = 6
"""In an election timeout or a node timeout. TCP holds up a heartbeat for about half as many, when it has lost a packet
or starts slowly after a pause."""
NEAR_MS: Final = 50
"""What the waits that follow ``round_trip_ms`` allow for without it."""
TOLERANCE: Final = 1.1
_TIMEOUTS: Final = ("election_timeout_ms", "node_timeout_ms")


def check_round_trip(settings: NodeSettings) -> None:
    """Raises ConfigError for a timeout that is too short for ``round_trip_ms``."""
    least_ms = ROUND_TRIPS * settings.round_trip_ms
    for field in _TIMEOUTS:
        if (given_ms := getattr(settings, field)) < least_ms:
            raise ConfigError(
                f"{field} ({given_ms}) must be at least {least_ms}, which is {ROUND_TRIPS} times round_trip_ms "
                f"({settings.round_trip_ms}), or one lost packet counts as a failure.",
                field=field,
            )


def too_far(settings: NodeSettings, round_trips_s: Mapping[str, float | None]) -> TooFar | None:
    """The farthest of the voters whose round trip is known, if the settings do not allow for it."""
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
