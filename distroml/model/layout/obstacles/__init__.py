"""The catalog of all that keeps a script from its best recovery, grouped by what follows. Pure.

Code names an entry and gives its details, as in ``NoSnapshot.LONG_STREAM(loader="training", minutes=30)``, and decides
with ``Obstacle.is_a``, never by the wording. ``docs/reference/obstacles.md`` is made from the groups and their entries.
Users look codes up, and workers store them, so do not rename an entry.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from distroml.model.layout.obstacles.entries import Entry, Obstacle, Obstructed, one_of
from distroml.model.layout.obstacles.fronts import NotMarked, Unsupported
from distroml.model.layout.obstacles.replay import GivenUp, NoReplay
from distroml.model.layout.obstacles.resizes import NotResized
from distroml.model.layout.obstacles.snapshots import NoSnapshot, NotResumed
from distroml.model.layout.obstacles.warm import NotWarm

__all__ = [
    "GROUPS",
    "Entry",
    "GivenUp",
    "NoReplay",
    "NoSnapshot",
    "NotMarked",
    "NotResized",
    "NotResumed",
    "NotWarm",
    "Obstacle",
    "Obstructed",
    "Unsupported",
    "code_in",
    "entries_of",
    "named",
    "one_of",
]

GROUPS: Final = (
    NotMarked,
    Unsupported,
    NoReplay,
    GivenUp,
    NoSnapshot,
    NotResumed,
    NotResized,
    NotWarm,
)


def entries_of(group: type) -> list[Entry]:
    return [entry for entry in vars(group).values() if isinstance(entry, Entry)]


def named(code: str, details: Mapping[str, str]) -> Obstacle:
    """Return the obstacle that a script's process has named. Neither an unknown code nor a missing detail is an error."""
    for group in GROUPS:
        for entry in entries_of(group):
            if entry.code == code:
                known = defaultdict(lambda: "?", details)
                return Obstacle(
                    entry.reason.format_map(known), entry.advice.format_map(known), code
                )
    return Obstacle(code, code=code)


def code_in(sentence: str) -> str:
    """Return the code of a failed comparison, or else "", given the sentence that an older release or log has kept."""
    if "its ranks have different weights or optimizer states" in sentence:
        return NoReplay.RANKS_DIFFER.code
    return GivenUp.REPLAY_DIFFERS.code * ("The script has state that was not carried" in sentence)
