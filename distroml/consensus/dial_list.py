"""Whom a node dials, and where. Pure."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping

from distroml.consensus.frames import Address
from distroml.consensus.membership import Membership


def voter_addresses(
    given: Mapping[str, Address], memberships: Iterable[Membership]
) -> dict[str, Address]:
    """The addresses of the voters in any of these memberships, of which later ones count before earlier ones.

    A founder's address in this node's flags (`given`) counts before the one in the log: that is how it is moved, and nodes may
    reach it at different addresses.
    """
    found: dict[str, Address] = {}
    for membership in memberships:
        for voter in membership.voters:
            if voter.name in given and not voter.advertised:
                found[voter.name] = given[voter.name]
            else:
                with contextlib.suppress(ValueError):
                    found[voter.name] = Address.parse(voter.address)
    return found


def dials_given(name: str, membership: Membership | None, connected: Collection[str]) -> bool:
    """Whether a node dials all that its flags name, though they may not vote any more."""
    if membership is None or not membership.voters or membership.revived:
        return True
    others = set(membership.names) - {name}
    # All voters that it knows may have been replaced while it was down.
    return bool(others) and others.isdisjoint(connected)
