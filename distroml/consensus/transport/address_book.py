"""Derives a node's peers and their addresses from its flags, its log and its peers' memberships."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from distroml.consensus.raft.membership import FOUNDERS, Membership, Voter
from distroml.consensus.transport.frames import Address


class AddressBook:
    """The addresses and memberships that a node knows, which determine the peers it dials.

    `given` holds the addresses from the node's flags. `advertise` is its own address if it was started as a learner.
    """

    def __init__(self, name: str, given: Mapping[str, Address], advertise: Address | None) -> None:
        self._name = name
        self.given = dict(given)
        self.advertise = advertise
        self.own: Membership | None = FOUNDERS
        """The newest membership in the local log; None while the log is blank."""
        self.heard: dict[str, Membership] = {}
        """The membership that each peer last announced. Only ``note`` and ``forget`` change it."""
        self._announced: Counter[Membership] = Counter()
        """The values of ``heard``, which are few even among a thousand peers."""

    def note(self, peer: str, membership: Membership) -> None:
        """Record the membership that a peer announces."""
        self.forget(peer)
        self.heard[peer] = membership
        self._announced[membership] += 1

    def forget(self, peer: str) -> None:
        """Drop what a peer has announced."""
        if (membership := self.heard.pop(peer, None)) is not None:
            self._announced -= Counter([membership])

    @property
    def timeline(self) -> int:
        """This node's cluster timeline; with a blank log, the latest one that a peer has announced."""
        if self.own is not None:
            return self.own.timeline
        return max((membership.timeline for membership in self._announced), default=0)

    @property
    def newest(self) -> Membership:
        return max((self.own or FOUNDERS, *self._announced), key=Membership.order)

    def address_for(self, peer: str) -> Address | None:
        """Return the address that this node announces to `peer`, or None if it needs none.

        A founder announces one only after it has been demoted, and only to peers that joined later.
        """
        if self.advertise or peer in self.given:
            return self.advertise
        newest = self.newest
        is_removed = bool(newest.voters) and self._name not in newest.names
        return self.given.get(self._name) if is_removed else None

    def voter(self, name: str, advertised: Address | None, dialed: Address | None) -> Voter:
        """Return the `Voter` record under which a node would appear in the next membership."""
        if advertised is not None:
            return Voter(name, str(advertised), advertised=True)
        listed = {voter.name: voter for voter in (self.own or FOUNDERS).voters}
        if name in listed and (listed[name].advertised or name not in self.given):
            return listed[name]
        return Voter(name, str(self.given.get(name) or dialed or ""))

    def known_with(self, membership: Membership | None) -> dict[str, Address]:
        """Return the addresses of the nodes in the flags and of the voters in `membership`."""
        return self.given | self._addresses([membership or FOUNDERS])

    def to_dial(
        self, dialing_in: Collection[str], connected: Collection[str]
    ) -> dict[str, Address]:
        """Return the addresses to dial, by node name.

        These are the voters known to this node or to peers that dial it, plus the nodes in the flags while they may be
        needed.
        """
        heard = {membership for peer, membership in self.heard.items() if peer in dialing_in}
        voters = self._addresses(sorted({*heard, self.own or FOUNDERS}, key=Membership.order))
        return self.given | voters if self._dials_given(connected) else voters

    def _dials_given(self, connected: Collection[str]) -> bool:
        if self.own is None or not self.own.voters or self.own.revived:
            return True
        others = set(self.own.names) - {self._name}
        # All known voters may have been replaced while this node was down.
        return bool(others) and others.isdisjoint(connected)

    def _addresses(self, memberships: Iterable[Membership]) -> dict[str, Address]:
        """Return the addresses of the voters in `memberships`; later memberships take precedence.

        A founder's address in the flags overrides the one in the log. This is how a founder is moved, and it lets nodes
        reach it at different addresses.
        """
        addresses: dict[str, Address] = {}
        for membership in memberships:
            for voter in membership.voters:
                if voter.name in self.given and not voter.advertised:
                    addresses[voter.name] = self.given[voter.name]
                else:
                    with contextlib.suppress(ValueError):
                        addresses[voter.name] = Address.parse(voter.address)
        return addresses
