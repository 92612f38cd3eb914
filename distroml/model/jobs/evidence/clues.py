"""What the coordinator knew about a failure beyond its first error."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from distroml.model.jobs.evidence.ends import EndEvidence
from distroml.model.jobs.evidence.replicas import ScriptFinding
from distroml.model.jobs.evidence.warnings import NotFiniteClues, SlowClues

MAX_NAMED_RANKS: Final = 1024
"""The most ranks in one list of clues."""


class Clues(Struct, frozen=True, gc=False, kw_only=True):
    """The facts about a failed generation from which its verdict is derived."""

    echoes: tuple[int, ...] = ()
    """The ranks that raised an error only because another rank had failed."""
    others: tuple[int, ...] = ()
    """The other ranks that failed for a reason of their own."""
    is_echo: bool = False
    """Whether even the first error shows only that a peer or a link was lost."""
    of_device: bool = False
    """Whether the first error is a device's."""
    of_network: bool = False
    """Whether the first error is a network's or a collective's."""
    alike: tuple[int, ...] = ()
    """The other ranks that failed with the same error as the first."""
    ending: EndEvidence | None = None
    """What the first rank's process and host showed, if it ran a script."""
    not_finite: NotFiniteClues | None = None
    slow: SlowClues | None = None
    finding: ScriptFinding | None = None
    """The evidence for a warning about a script, which has one of these three and nothing else."""
