"""Decides from a gradient scaler's decisions, or from the norms of the gradients, whether updates keep failing. Pure."""

from __future__ import annotations

from collections import deque

RECENT, MOSTLY = 32, 24
"""A finding needs ``MOSTLY`` bad steps among so many."""
ALWAYS = 64
"""The number of skips in a row that count whatever the scale is, as when the script keeps it from falling."""


class Updates:
    """The outcomes of one rank's recent attempts at an update."""

    def __init__(self) -> None:
        self._bad_steps: deque[int | None] = deque(maxlen=ALWAYS)
        """The step of each attempt that has failed, and None for each other one."""

    def note(self, step: int, *, is_bad: bool, scale: float | None) -> list[object] | None:
        """Note an attempt, and return the fields of a ``Skips`` if it completes a finding.

        Args:
            scale: the scaler's, if one has made the attempt. It begins with skips, until its scale is low enough.
        """
        self._bad_steps.append(step if is_bad else None)
        if not is_bad:
            return None
        attempts = list(self._bad_steps)
        if None in attempts or len(attempts) < ALWAYS:
            attempts = attempts[-RECENT:] if scale is None or scale < 1 else []
        bad = [step for step in attempts if step is not None]
        return [bad[0], len(bad), len(attempts), scale] if len(bad) >= MOSTLY else None
