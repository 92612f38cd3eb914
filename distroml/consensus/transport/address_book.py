"""Who a node's peers are, and where: by its flags, the membership in its log, and those that its peers have announced. Pure."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping

from distroml.consensus.raft.membership import FOUNDERS, Membership, Voter
from distroml.consensus.transport.frames import Address


class AddressBook:
    """`given` has the addresses in this node's flags; `advertise` is its own if it was started as a learner."""

    def __init__(self, name: str, given: Mapping[str, Address], advertise: Address | None) -> None:
        self._name = name
        self.given = dict(given)
        self.advertise = advertise
        self.own: Membership | None = FOUNDERS
        """The newest in this node's log; None while that is blank."""
        self.heard: dict[str, Membership] = {}
        """What peers last announced of theirs."""

    @property
    def timeline(self) -> int:
        """A node with a blank log belongs to the latest timeline that it has heard of."""
        if self.own is not None:
            return self.own.timeline
        return max((one.timeline for one in self.heard.values()), default=0)

    @property
    def newest(self) -> Membership:
        return max((self.own or FOUNDERS, *self.heard.values()), key=Membership.order)

    def address_for(self, peer: str) -> Address | None:
        """The address that this node announces to `peer`. A founder has to once it votes no more, if the peer came later."""
        if self.advertise or peer in self.given:
            return self.advertise
        newest = self.newest
        is_removed = bool(newest.voters) and self._name not in newest.names
        return self.given.get(self._name) if is_removed else None

    def voter(self, name: str, advertised: Address | None, dialed: Address | None) -> Voter:
        """A node as the next membership would list it."""
        if advertised is not None:
            return Voter(name, str(advertised), advertised=True)
        listed = {one.name: one for one in (self.own or FOUNDERS).voters}
        if name in listed and (listed[name].advertised or name not in self.given):
            return listed[name]
        return Voter(name, str(self.given.get(name) or dialed or ""))

    def known_with(self, membership: Membership | None) -> dict[str, Address]:
        """The nodes in the flags, and the voters of a membership that a peer has."""
        return self.given | self._addresses([membership or FOUNDERS])

    def to_dial(
        self, dialing_in: Collection[str], connected: Collection[str]
    ) -> dict[str, Address]:
        """The voters of this node and of those that dial it, and the nodes in the flags while they may be needed."""
        heard = {one for peer, one in self.heard.items() if peer in dialing_in}
        voters = self._addresses(sorted({*heard, self.own or FOUNDERS}, key=Membership.order))
        return self.given | voters if self._dials_given(connected) else voters

    def _dials_given(self, connected: Collection[str]) -> bool:
        if self.own is None or not self.own.voters or self.own.revived:
            return True
        others = set(self.own.names) - {self._name}
        # All voters that it knows may have been replaced while it was down.
        return bool(others) and others.isdisjoint(connected)

    def _addresses(self, memberships: Iterable[Membership]) -> dict[str, Address]:
        """Of the voters in any of these memberships, of which later ones count before earlier ones.

        A founder's address in the flags counts before the one in the log: that is how it is moved, and nodes may reach it at
        different addresses.
        """
        found: dict[str, Address] = {}
        for membership in memberships:
            for voter in membership.voters:
                if voter.name in self.given and not voter.advertised:
                    found[voter.name] = self.given[voter.name]
                else:
                    with contextlib.suppress(ValueError):
                        found[voter.name] = Address.parse(voter.address)
        return found
