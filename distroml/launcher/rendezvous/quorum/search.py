"""The search of a member that has lost the voters for other survivors. It does no I/O.

All members try the hosts in one order, so most of them meet at the first that lives. A member stops as soon as it hears
of a better heir than itself. Only the heir tries all hosts, and so learns which of them have exited.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from distroml.launcher.rendezvous.messages import Peer

FIRST_WIDTH, MAX_WIDTH = 4, 64
TURN_S: Final = 1.5
"""How long silent hosts are tried before the next ones. A connection attempt times out a little earlier."""


class Search:
    """A window that moves through ``peers`` again and again, and widens as it goes."""

    def __init__(self, peers: Sequence[Peer]) -> None:
        self._peers, self._next, self._width = peers, 0, FIRST_WIDTH
        self._window: list[Peer] = []
        self._until_s = 0.0

    def due(self, is_known: Callable[[str], bool], now_s: float) -> list[Peer]:
        """Return the launchers to call now, of those that are not known to be present or gone."""
        waiting = [peer for peer in self._window if not is_known(peer.name)]
        if waiting and now_s < self._until_s:
            return waiting
        peers, count = self._peers, len(self._peers)
        onwards = (at % count for at in range(self._next, self._next + count))
        taken = list(islice((at for at in onwards if not is_known(peers[at].name)), self._width))
        self._window = [peers[at] for at in taken]
        self._next = taken[-1] + 1 if taken else 0
        self._width, self._until_s = min(2 * self._width, MAX_WIDTH), now_s + TURN_S
        return self._window
