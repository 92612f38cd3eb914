"""The set of voters, its encoding as a log entry, and the rules for changing it.

Voters change one at a time (Raft dissertation, 4.1), so any majority before a change overlaps any majority after it. A
node uses the newest membership in its log, committed or not.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Annotated, Final

import msgspec

from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.raft.types import MAX_NAME_BYTES, MAX_VOTERS

MEMBERS: Final = b"\x04"
"""First byte of a log entry that holds a `Membership`."""

_Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class Voter(msgspec.Struct, frozen=True, array_like=True):
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_BYTES)]
    address: Annotated[str, msgspec.Meta(max_length=MAX_NAME_BYTES)] = ""
    """`host:port` for nodes whose flags do not name this voter; empty if it is not known."""
    advertised: bool = False
    """Whether the voter advertised this address itself, in which case it overrides others' flags."""


class Membership(msgspec.Struct, frozen=True, array_like=True):
    """The voters in effect from entry `index` of `term`.

    Empty `voters` stand for the founding voters, which the node's flags name.
    """

    voters: Annotated[tuple[Voter, ...], msgspec.Meta(max_length=MAX_VOTERS)] = ()
    term: _Number = 0
    index: _Number = 0
    timeline: _Number = 0
    """The cluster timeline, raised by a restore or revival. Logs of different timelines never mix."""
    revived: bool = False
    """Whether voters of the previous cluster timeline may still be running and must be notified."""

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(voter.name for voter in self.voters)

    def order(self) -> tuple[int, int, int]:
        """Return a sort key that is greater for newer memberships."""
        return self.timeline, self.term, self.index

    def is_newer_than(self, other: Membership) -> bool:
        return self.order() > other.order()

    def followed_by(self, voters: Iterable[Voter], *, term: int, index: int) -> Membership:
        in_order = tuple(sorted(voters, key=lambda voter: voter.name))
        return msgspec.structs.replace(self, voters=in_order, term=term, index=index)


FOUNDERS: Final = Membership()

_decoder = MsgpackDecoder(Membership)


def membership_entry(membership: Membership) -> bytes:
    return MEMBERS + msgspec.msgpack.encode(membership)


def membership_in(command: bytes) -> Membership:
    """Decode a `membership_entry`. Raises one of `errors.UNDECODABLE` if it is invalid."""
    return _decoder.decode(command[1:])


def change_refusal(
    voters: Collection[str], working: Collection[str], name: str, votes: bool
) -> str:
    """Return why `name` cannot be promoted (if `votes`) or demoted, or "" if it can.

    Args:
        working: the leader, and the nodes that respond to it and are known to have lost no data.
    """
    after = {*voters, name} if votes else set(voters) - {name}
    if not after:
        return f"'{name}' is the only voter; add another one first."
    if len(after) > MAX_VOTERS:
        return f"A cluster has at most {MAX_VOTERS} voters; remove one first."
    if 2 * len(after.intersection(working)) > len(after):
        return ""
    missing = ", ".join(sorted(after.difference(working)))
    return (
        f"That would lose the quorum: of the voters {', '.join(sorted(after))}, these are down, cut off or still "
        f"catching up: {missing}. Restore them, or remove them first."
    )
