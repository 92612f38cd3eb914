"""The launchers that one launcher has heard from, with their newest statuses. It does no I/O."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from distroml.launcher.rendezvous.messages import Peer, Status
from distroml.launcher.rendezvous.transport.pace import Pace

FORGET_S: Final = 600.0
MAX_NAMED: Final = 8


class Heard(NamedTuple):
    """A launcher's newest status, and the period in which it has been heard without a break."""

    status: Status
    first_s: float
    last_s: float
    until_s: float = math.inf
    """When it no longer counts as present, unless it is heard again."""

    def is_present(self, now_s: float) -> bool:
        """Return whether the launcher was heard recently, and is not about to exit."""
        return now_s < self.until_s and not (self.status.end or self.status.is_leaving)


class Roster:
    """The newest status of each launcher.

    A voter hears every host, so what is asked for each call must not take time for all of them.
    """

    def __init__(self) -> None:
        self._heard: dict[str, Heard] = {}
        self._by_node_rank: defaultdict[int | None, list[str]] = defaultdict(list)

    def record(self, status: Status, crowd: int, now_s: float) -> Heard:
        """Note a status. Its sender is due again at its own pace, or at that of ``crowd`` if it was told so."""
        name = status.peer.name
        if (before := self._heard.get(name)) is None:
            self._by_node_rank[status.peer.node_rank].append(name)
        first_s = before.first_s if before and now_s < before.until_s else now_s
        until_s = now_s + Pace(max(crowd, status.crowd)).expiry_s
        heard = self._heard[name] = Heard(status, first_s, now_s, until_s)
        return heard

    def get(self, name: str) -> Heard | None:
        return self._heard.get(name)

    def status_of(self, name: str) -> Status | None:
        return self._heard[name].status if name in self._heard else None

    def has_present(self, name: str, now_s: float) -> bool:
        return name in self._heard and self._heard[name].is_present(now_s)

    def present(self, now_s: float) -> Iterator[Heard]:
        return (heard for heard in self._heard.values() if heard.is_present(now_s))

    def with_node_rank(self, node_rank: int, now_s: float) -> list[Heard]:
        """Return the present launchers that claim a node rank."""
        claimants = (self._heard[name] for name in self._by_node_rank.get(node_rank, ()))
        return [heard for heard in claimants if heard.is_present(now_s)]

    def peer(self, name: str) -> Peer | None:
        """Return a launcher with its address, if it was heard, or if another has named it as a voter."""
        if (status := self.status_of(name)) and status.peer.address:
            return status.peer
        runs = (heard.status.run for heard in self._heard.values())
        return next((v for run in runs if run for v in run.voters if v.name == name), None)

    def note_absent(self, name: str) -> None:
        if name in self._heard:
            self._heard[name] = self._heard[name]._replace(until_s=-math.inf)

    def forget_old(self, now_s: float) -> None:
        for name in [n for n, heard in self._heard.items() if now_s - heard.last_s >= FORGET_S]:
            self._by_node_rank[self._heard.pop(name).status.peer.node_rank].remove(name)


def named(names: Sequence[str]) -> str:
    """Join the first few names with commas, followed by a count of the rest."""
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
