"""Pure decisions on when the state is written, from how long the last write took."""

from __future__ import annotations

from typing import Final, NamedTuple

from distroml.model.layout.state_writes import measured

FIRST_S: Final = 30.0
"""The training before the first write, which shows whether the directory works and how fast it is."""
EVERY_S: Final = 300.0
WRITING_SHARE: Final = 0.05
"""The share of the time during which a state may be written in the background, unless the user sets the interval."""
MARGIN_S: Final = 15.0
"""The time by which a write should end before a deadline. Slurm counts in whole seconds, and may be late to answer."""
OTHERS_S: Final = 10.0
STALL_S: Final = 60.0
"""How long a step may take before the snapshot that precedes it is written, since the run may hang."""


class Cost(NamedTuple):
    """What a write has taken on this host."""

    size_bytes: int
    waiting_s: float
    """The time from the request to the snapshot, which includes the rest of a step."""
    writing_s: float

    @property
    def total_s(self) -> float:
        return self.waiting_s + self.writing_s


def interval_s(given_s: float | None, cost: Cost | None) -> float:
    """Return the time from the end of one write to the next. ``given_s`` is the user's choice."""
    if cost is None:
        return min(FIRST_S, given_s or FIRST_S)
    return given_s or max(EVERY_S, cost.writing_s / WRITING_SHARE)


def lead_s(cost: Cost | None) -> float:
    """Return how long before a deadline to ask for the snapshot."""
    return MARGIN_S + 2 * (cost.total_s if cost else 0.0)


def patience_s(grace_s: float, cost: Cost | None) -> float:
    """Return how long a signal may wait for a fresh snapshot. The write and the script's own save need the rest."""
    left_s = grace_s - 1.5 * (cost.writing_s if cost else 0.0)
    return max(min(1.0, grace_s / 2), min(grace_s / 2, left_s))


def slack_s(grace_s: float, cost: Cost | None) -> float:
    """Return how long a signal may wait for something else, before ``patience_s`` and the write. Unmeasured, it may not."""
    return 0.0 if cost is None else max(0.0, grace_s / 2 - 1.5 * cost.writing_s)


def others_s(grace_s: float) -> float:
    """Return how long a host waits for the others' parts before it writes its copies of them.

    A missing host has already made a signal wait for half of the grace period.
    """
    return min(OTHERS_S, grace_s / 6)


def outlook(cost: Cost, grace_s: float, *, has_deadline: bool) -> str:
    """Say whether a state can be written between a signal and the kill that follows it."""
    took = measured(cost.size_bytes, cost.total_s, grace_s)
    if cost.total_s <= grace_s:
        return took
    ahead = "; the time limit is known, so it is written ahead of that" * has_deadline
    return (
        f"{took}, so a signal may lose the steps since the "
        f"last write{ahead}. Use a faster --state-dir, or have the scheduler send SIGUSR1 earlier"
    )
