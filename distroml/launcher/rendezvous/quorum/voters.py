"""Pure functions that choose a run's voters as hosts join and leave.

The voters are spread over the hosts' failure domains. Within these, or if none are known, they are spread over the hosts'
order, since neighbors by name or node rank usually share a rack.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Set
from typing import Final, NamedTuple

from distroml.model.nodes.locations import Location, dividing_tiers

SIZES: Final = (1, 3, 5)
"""The useful numbers of voters. An even number tolerates no more failures than one fewer."""


class Change(NamedTuple):
    """A promotion of a node to voter if ``votes`` is true, or else a demotion."""

    node: str
    votes: bool


class Spread:
    """The failure domains of some hosts, outermost first. The innermost is a host's fifth of their order."""

    def __init__(self, hosts: Mapping[str, Location]) -> None:
        tiers = dividing_tiers(hosts.values())
        self._places = {name: place for place, name in enumerate(sorted(hosts))}
        self._domains = {
            name: (*map(hosts[name].domain, tiers), place * SIZES[-1] // len(hosts))
            for name, place in self._places.items()
        }

    def crowding(self, voters: Collection[str]) -> list[int]:
        """Return for each tier how many pairs of these voters share a domain."""
        tiers = zip(*(self._domains[voter] for voter in voters), strict=True)
        return [sum(n * (n - 1) // 2 for n in Counter(tier).values()) for tier in tiers]

    def farthest_from(self, voters: Collection[str]) -> str:
        """Return the other host that shares the fewest domains with these voters, and then is farthest in the order."""
        taken = [Counter(tier) for tier in zip(*(self._domains[v] for v in voters), strict=True)]
        places = [self._places[voter] for voter in voters]

        def closeness(name: str) -> tuple[list[int], int]:
            shared = [count[own] for count, own in zip(taken, self._domains[name], strict=False)]
            return shared, -min((abs(self._places[name] - place) for place in places), default=0)

        return min((name for name in self._places if name not in voters), key=closeness)


def founders_among(hosts: Mapping[str, Location], first: str, count: int) -> set[str]:
    """Return up to ``count`` hosts that are far apart, including ``first`` if it is one of them."""
    spread, chosen = Spread(hosts), {first} & hosts.keys()
    while len(chosen) < min(count, len(hosts)):
        chosen.add(spread.farthest_from(chosen))
    return chosen


def next_change(
    voters: Set[str], alive: Mapping[str, Location], awaited: Set[str], endpoint: str, leader: str
) -> Change | None:
    """Return the next change towards the largest useful number of live voters that are far apart, or ``None``.

    A single vote belongs to the endpoint's host, which can then go on alone, as it can under torchrun. A voter moves
    by a promotion and then a demotion, and only if fewer voters share a domain afterwards.

    Args:
        awaited: the silent hosts that keep their ranks. Demoting a silent node would remove it from the cluster.
    """
    if lost := sorted(voters - alive.keys() - awaited):
        return Change(lost[0], votes=False)
    if voters - alive.keys():
        return None
    wanted = max((size for size in SIZES if size <= len(alive)), default=1)
    first, spread = endpoint if endpoint in alive else leader, Spread(alive)
    if first not in voters and (len(voters) < wanted or wanted == 1):
        return Change(first, votes=True)
    if len(voters) < wanted:
        return Change(spread.farthest_from(voters), votes=True)
    movable = sorted(voters - {first}, key=lambda node: (node != leader, node), reverse=True)
    if len(voters) > wanted:
        return Change(min(movable, key=lambda node: spread.crowding(voters - {node})), votes=False)
    crowding = spread.crowding(voters)
    for staying in (voters - {node} for node in movable if any(crowding)):
        if spread.crowding(staying | {other := spread.farthest_from(staying)}) < crowding:
            return Change(other, votes=True)
    return None


def before_leaving(voters: Set[str], alive: Set[str], leaver: str) -> Change | None:
    """Return the next voter change that lets the other nodes keep a quorum without ``leaver``, or ``None``."""
    staying = alive - {leaver}
    if leaver not in voters or not staying or 2 * len(voters & staying) > len(voters):
        return None
    if lost := sorted(voters - staying - {leaver}):
        return Change(lost[0], votes=False)
    return Change(leaver, votes=False) if voters & staying else Change(min(staying), votes=True)
