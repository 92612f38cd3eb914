"""The launchers that one launcher has heard from, with their newest statuses. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from distroml.launcher.rendezvous.messages import Peer, Status

FORGET_S: Final = 600.0
MAX_NAMED: Final = 8


class Heard(NamedTuple):
    """A launcher's newest status, and the period in which it has been heard without a break."""

    status: Status
    first_s: float
    last_s: float


class Roster:
    """The newest status of each launcher. One that is silent for ``expiry_s`` no longer counts as present."""

    def __init__(self, expiry_s: float) -> None:
        self._expiry_s = expiry_s
        self._heard: dict[str, Heard] = {}

    def record(self, status: Status, now_s: float) -> Heard:
        before = self._heard.get(status.peer.name)
        first_s = before.first_s if before and now_s - before.last_s < self._expiry_s else now_s
        heard = self._heard[status.peer.name] = Heard(status, first_s, now_s)
        return heard

    def status_of(self, name: str) -> Status | None:
        return self._heard[name].status if name in self._heard else None

    def present(self, now_s: float) -> list[Heard]:
        """Return the launchers that were heard recently, except those that are about to exit."""
        return [
            heard
            for heard in self._heard.values()
            if now_s - heard.last_s < self._expiry_s
            and not (heard.status.end or heard.status.is_leaving)
        ]

    def peers(self) -> dict[str, Peer]:
        """Return the launchers that were heard, and the voters that they have named, by name."""
        statuses = [heard.status for heard in self._heard.values()]
        voters = {
            voter.name: voter for status in statuses if status.run for voter in status.run.voters
        }
        return voters | {
            status.peer.name: status.peer for status in statuses if status.peer.address
        }

    def drop(self, name: str) -> None:
        self._heard.pop(name, None)

    def forget_old(self, now_s: float) -> None:
        self._heard = {
            name: heard for name, heard in self._heard.items() if now_s - heard.last_s < FORGET_S
        }


def named(names: Sequence[str]) -> str:
    """Join the first few names with commas, followed by a count of the rest."""
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
