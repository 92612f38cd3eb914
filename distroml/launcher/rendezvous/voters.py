"""Pure functions that choose a run's voters as hosts join and leave."""

from __future__ import annotations

from collections.abc import Set
from typing import Final, NamedTuple

SIZES: Final = (1, 3, 5)
"""The useful numbers of voters. An even number tolerates no more failures than one fewer."""


class Change(NamedTuple):
    """A promotion of a node to voter if ``votes`` is true, or else a demotion."""

    node: str
    votes: bool


def next_change(
    voters: Set[str], alive: Set[str], awaited: Set[str], endpoint: str, leader: str
) -> Change | None:
    """Return the next change towards the largest useful number of live voters, or ``None``.

    A single vote belongs to the endpoint's host, which can then go on alone, as it can under torchrun.

    Args:
        awaited: the silent hosts that keep their ranks. Demoting a silent node would remove it from the cluster.
    """
    if lost := sorted(voters - alive - awaited):
        return Change(lost[0], votes=False)
    if voters - alive:
        return None
    wanted = max((size for size in SIZES if size <= len(alive)), default=1)
    first = endpoint if endpoint in alive else leader
    if len(voters) < wanted or (wanted == 1 and first not in voters):
        return Change(min(alive - voters, key=lambda node: (node != first, node)), votes=True)
    if len(voters) > wanted:
        return Change(max(voters - {first}, key=lambda node: (node != leader, node)), votes=False)
    return None


def before_leaving(voters: Set[str], alive: Set[str], leaver: str) -> Change | None:
    """Return the next voter change that lets the other nodes keep a quorum without ``leaver``, or ``None``."""
    staying = alive - {leaver}
    if leaver not in voters or not staying or 2 * len(voters & staying) > len(voters):
        return None
    if lost := sorted(voters - staying - {leaver}):
        return Change(lost[0], votes=False)
    return Change(leaver, votes=False) if voters & staying else Change(min(staying), votes=True)
