"""What a follower needs of a tracker."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from distroml.runtime.integrations.trackers.rows import Row, RowReader
from distroml.spec.tracking import Progress

Params = Mapping[str, bool | int | float | str]


class TrackerError(Exception):
    """A tracker cannot be fed now. The job's readers see the message.

    Args:
        status: of the server's response, if there was one.
        wait_s: the pause that the server has asked for.
    """

    def __init__(self, message: str, status: int | None = None, wait_s: float = 0.0) -> None:
        super().__init__(message)
        self.status, self.wait_s = status, wait_s


class RunDeleted(TrackerError):
    """No later attempt can succeed."""


class Run(NamedTuple):
    """A tracker's name for a run, and where people find it."""

    name: str
    link: str


class Sink(Protocol):
    """One job in one tracker. Every call may be repeated, also by another node, and raises ``TrackerError``."""

    async def create(self) -> Run:
        """Find the job's run, or make it."""

    async def describe(self, progress: Progress) -> None:
        """Give the run the job's parameters and present labels."""

    async def write(self, progress: Progress, rows: Sequence[Row], reader: RowReader) -> int:
        """Store the rows of the batch and return the next offset. Without rows it is a sign of life."""

    async def finish(self, progress: Progress) -> None:
        """Report how the job has ended."""
