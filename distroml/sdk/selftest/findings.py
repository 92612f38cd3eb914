"""What a self-test finds."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from msgspec import Struct


class Status(StrEnum):
    """From the one that counts most."""

    FAILED = "failed"
    WARNING = "warning"
    """It holds, but a larger job may suffer."""
    PASSED = "passed"
    SKIPPED = "skipped"
    """The cluster is too small or too busy for it, so nothing is known."""


class Finding(Struct, frozen=True):
    """One verdict. Its text is ours and names nodes by their aliases; its error is anybody's."""

    status: Status
    text: str
    error: str = ""
    jobs: tuple[str, ...] = ()
    """The jobs that are kept to look into."""


class Check(Struct, frozen=True):
    name: str
    title: str
    status: Status
    seconds: float
    findings: list[Finding]


def worst(statuses: Iterable[Status]) -> Status:
    """Skipped only if there is nothing else."""
    return min(statuses, key=list(Status).index, default=Status.SKIPPED)
