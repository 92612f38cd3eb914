"""The learners known to a node's links, in addition to its configured peers.

A learner announces in its hello where it listens; it is then dialed like any peer. It is removed once it has been disconnected
for long, so the table stays small. Names are unique: a second living node of one name is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from distroml.consensus.transport.frames import Address, Hello

MAX_LEARNERS: Final = 4096
"""The table's capacity: twice the state's node limit, since departed learners stay for a while."""
FORGET_S: Final = 600.0
"""The time after which a disconnected learner is removed. It may rejoin as a new one."""


class LearnerTable:
    """The addresses and last-seen times of the learners that have dialed this node.

    `connected` returns whether a learner currently has an established connection.
    """

    def __init__(self, connected: Callable[[str], bool]) -> None:
        self._connected = connected
        self._addresses: dict[str, Address] = {}
        self._seen_at: dict[str, float] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._addresses

    def __len__(self) -> int:
        return len(self._addresses)

    @property
    def addresses(self) -> Mapping[str, Address]:
        return self._addresses

    def address(self, name: str) -> Address:
        """Return a learner's address. Raises KeyError if it is not in the table."""
        return self._addresses[name]

    def refusal(self, hello: Hello) -> str | None:
        """Return the reason to refuse a learner, as a counter name, or None to accept it."""
        try:
            address = Address.parse(hello.learner_at or "")
        except ValueError:
            return "learner_address"
        known = self._addresses.get(hello.name)
        if known is None:
            return "too_many_learners" if len(self._addresses) >= MAX_LEARNERS else None
        if known != address and self._connected(hello.name):
            return "name_taken"
        return None

    def enter(self, hello: Hello, now: float) -> bool:
        """Add an authenticated learner, and return whether its address is new or has changed."""
        address = Address.parse(hello.learner_at or "")
        changed = self._addresses.get(hello.name) != address
        self._addresses[hello.name] = address
        self._seen_at[hello.name] = now
        return changed

    def forgettable(self, now: float) -> list[str]:
        """Refresh the last-seen times, and return the learners disconnected for over `FORGET_S`."""
        for name in self._addresses:
            if self._connected(name):
                self._seen_at[name] = now
        return [name for name, at in self._seen_at.items() if now - at > FORGET_S]

    def forget(self, name: str) -> None:
        self._addresses.pop(name, None)
        self._seen_at.pop(name, None)
