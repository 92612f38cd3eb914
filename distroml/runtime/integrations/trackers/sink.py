"""The interface that every experiment tracker implements, and its errors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from distroml.runtime.integrations.trackers.rows import Row, RowReader
from distroml.spec.tracking import Progress

Params = Mapping[str, bool | int | float | str]


class TrackerError(Exception):
    """Writing to a tracker failed. The message is shown to everyone who can read the job.

    Args:
        status: the HTTP status of the server's response, if there was one.
        wait_s: the retry delay that the server requested.
    """

    def __init__(self, message: str, status: int | None = None, wait_s: float = 0.0) -> None:
        super().__init__(message)
        self.status, self.wait_s = status, wait_s


class RunDeleted(TrackerError):
    """The run was deleted in the tracker, so retrying cannot succeed."""


class Run(NamedTuple):
    """A run's identifier in a tracker, and the URL at which users can view it."""

    name: str
    link: str


class Sink(Protocol):
    """Writes one job to one experiment tracker.

    Every method must be safe to repeat, even from another node, and raises ``TrackerError`` on failure.
    """

    async def create(self) -> Run:
        """Find the job's run in the tracker, or create it."""

    async def describe(self, progress: Progress) -> None:
        """Send the job's parameters and current labels."""

    async def write(self, progress: Progress, rows: Sequence[Row], reader: RowReader) -> int:
        """Write a batch of rows and return the next offset. An empty batch serves as a heartbeat."""

    async def finish(self, progress: Progress) -> None:
        """Mark the run as finished, with the job's outcome."""
