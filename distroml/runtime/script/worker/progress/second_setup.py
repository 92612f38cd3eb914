"""Decides whether a restart's setup sees the run's own files. Pure.

It does at first, since a script may load its own save. Many scripts refuse to overwrite what they find, so a setup that fails
runs once more without those files. That is safe only because a snapshot then supplies the state.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from distroml.runtime.script.worker.processes.addresses import LastStart


class Setup(Enum):
    """What a start's setup sees of the run's own files, and what follows if it fails."""

    FIRST = "it sees them, and runs once more if it fails"
    SECOND = "they are hidden"
    ONLY = "it sees them, and hiding them is no remedy"


def setup_after(last_starts: Iterable[LastStart], *, is_from_snapshot: bool) -> Setup:
    """Return the setup of all ranks, given how each has ended in the generation before.

    Args:
        is_from_snapshot: all ranks start at their top, and may have a snapshot.
    """
    ends = list(last_starts)
    if not is_from_snapshot or any(end.needs_files for end in ends):
        return Setup.ONLY
    return Setup.SECOND if any(end.hides_files for end in ends) else Setup.FIRST
