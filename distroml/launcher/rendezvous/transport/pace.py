"""How often launchers call each other, so that a thousand of them do not overwhelm the few that they all call."""

from __future__ import annotations

from typing import Final, NamedTuple

CALLS_PER_S: Final = 64
SHORTEST_S, LONGEST_S = 0.25, 6.0


class Pace(NamedTuple):
    """The intervals among ``crowd`` launchers."""

    crowd: int = 0

    @property
    def pause_s(self) -> float:
        """The interval between a launcher's calls to the endpoint. That between its calls to a peer is twice as long."""
        return min(max(SHORTEST_S, self.crowd / CALLS_PER_S), LONGEST_S)

    @property
    def expiry_s(self) -> float:
        """The time after which a launcher that has not called again counts as absent."""
        return 2.0 + 3 * self.pause_s
