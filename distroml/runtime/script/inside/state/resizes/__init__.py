"""What a script's loaders and variables need in order to go on with another number of ranks.

A new rank loads the part of one old rank, its **predecessor**. While it does, ``current`` says what the old ranks had in common.
``shares`` finds the same sample in other batches, ``samples`` follows what each step reads, ``verdicts`` compares that
across the change, and ``widening`` keeps the global batch of a script's own loaders. ``restore.rollback.resizing`` moves the
tensors.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any, TypeVar

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.state.resizes import shares
from distroml.runtime.script.inside.state.resizes.samples import Trail
from distroml.runtime.script.inside.state.resizes.shares import Extent
from distroml.runtime.script.inside.state.resizes.verdicts import Step

K = TypeVar("K")
V = TypeVar("V")


@dataclass(eq=False)
class Resize:
    """One new rank's view of a change in the number of ranks."""

    old_ranks: int
    new_ranks: int
    is_extra_rank: bool = False
    """Whether this rank did not exist, and loads the part of another."""
    step: Step | None = None
    """The last step of this rank's predecessor, if its samples were seen."""
    is_divided: bool = True
    """Whether the old ranks read different samples."""
    differing: Collection[object] = ()
    """The keys of the generators, loader inputs and variables in which the old ranks differed."""
    is_seeded_alike: bool = True
    """Whether the script has seeded torch on this rank as on its predecessor."""
    kept_by: str = ""
    """A clause on how the global batch is kept, if DistroML keeps it. Rates and schedules then stay the state's."""
    taken: int | None = None
    """How many batches of the epoch count as consumed, if a framework's front has decided that."""
    moved: list[tuple[Trail, Extent, Fraction]] = field(default_factory=list)
    """The sources that have gone to their new position, each with its old extent and its share."""
    advanced: set[tuple[int, object]] = field(default_factory=set)
    """The variables that their loaders have changed on that way, as the id of the owner and the name."""
    recomputed: set[object] = field(default_factory=set)
    """The paths of the variables that only the top of the epoch sets, which this rank has run for itself."""

    def share_between(self, old: Extent, new: Extent) -> Fraction:
        """Return how many batches of the extent ``new`` stand for one of ``old``."""
        ranks = Fraction(self.old_ranks, self.new_ranks)
        return shares.between(old, new, ranks, is_divided=self.is_divided)

    def takes_generator(self, key: object) -> bool:
        """Return whether this rank goes on with its predecessor's state of a random generator.

        An extra rank does so only if the ranks draw alike, as they must for a common order of samples.
        """
        if not self.is_extra_rank:
            return True
        return self.is_seeded_alike if self.old_ranks == 1 else key not in self.differing


current: Resize | None = None
"""The change, from when a snapshot of another number of ranks is selected until it is loaded."""
variables: dict[Any, tuple[int, bool]] = {}
"""A checksum of each variable of the script that its loop has set, and whether training has, as of the last snapshot."""
sharded_variable = ""
"""The name of one of those that is a sharded DTensor, if any is."""


def is_allowed() -> bool:
    """Return whether this run may go on with another number of ranks without being asked again."""
    return line.RESIZES in os.environ


def is_possible() -> bool:
    """Return whether this run's snapshots may be loaded by another number of ranks, in this run or a later one."""
    return is_allowed() or (line.LAUNCHER in os.environ and line.STATE_SOCKET in os.environ)


def taken_generators(states: Mapping[K, V]) -> dict[K, V]:
    """Return those states of a snapshot's random generators with which this rank goes on."""
    resize = current
    return {key: states[key] for key in states if resize is None or resize.takes_generator(key)}
