"""The command with which the leader records its progress in exporting to experiment trackers."""

from __future__ import annotations

from distroml.model.commands.base import Command
from distroml.spec.tracking import Progress


class RecordTracking(Command, frozen=True, gc=False, kw_only=True):
    """Replace the progress of a job's tracker by its next revision."""

    job_id: str
    tracker: str
    progress: Progress
    """The new progress, without ``sent``, which may be too large for an entry.

    A batch that it no longer lists counts as sent.
    """
