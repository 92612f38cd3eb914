"""The policy for a recovery that differs from the lost run. Pure.

The run goes back to a source that lacks the suspected cause. If there is none, it reports the difference and goes on.
"""

from __future__ import annotations

from enum import Enum, auto


class Check(Enum):
    """What a recovery compares with the lost run."""

    LOADER = auto()
    """The batches of a loader on its way to its position."""
    FIRST_STEP = auto()
    """The batches and weights of the first step after a rollback."""
    REPLAY = auto()
    """A newcomer's inputs to the collectives of the step that it repeats."""
    RANKS = auto()
    """The weights of all ranks after a replay."""


class Fallback(Enum):
    """Where the run goes after a difference."""

    NONE = auto()
    """The run reports the difference, and goes on."""
    SNAPSHOT = auto()
    """All ranks restart from the memory snapshot or the saved state."""
    OWN_CHECKPOINT = auto()
    """All ranks restart from what the script has saved itself."""


def fallback_after(
    check: Check,
    *,
    is_warm: bool = False,
    is_marked: bool = False,
    is_edited: bool = False,
    has_save: bool = True,
) -> Fallback:
    """Return where the run goes if a check finds a difference.

    Args:
        is_warm: the processes have not restarted, so what they did before may be the cause.
        is_marked: the data comes from ``distroml.batches``, whose sampler may be unseeded.
        is_edited: the script has been changed, which may change its data.
        has_save: the script has a checkpoint of its own.
    """
    match check:
        case Check.FIRST_STEP:  # a restart would miss the same state again
            return Fallback.SNAPSHOT if is_warm else Fallback.NONE
        case Check.LOADER:
            return Fallback.NONE if is_marked or is_edited else Fallback.OWN_CHECKPOINT
        case Check.REPLAY:  # without a checkpoint, the training would have to begin again
            return Fallback.OWN_CHECKPOINT if has_save else Fallback.SNAPSHOT
        case Check.RANKS:  # the snapshots may have the wrong weights already
            return Fallback.OWN_CHECKPOINT
