"""The result types of a self-test."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from msgspec import Struct


class Status(StrEnum):
    """The status of a finding, listed from the highest precedence to the lowest."""

    FAILED = "failed"
    WARNING = "warning"
    """The check passed, but a larger job may have problems."""
    PASSED = "passed"
    SKIPPED = "skipped"
    """The cluster is too small or too busy for the check, so its result is unknown."""


class Finding(Struct, frozen=True):
    """One result of a check.

    ``text`` names nodes only by alias. ``error`` is external text that may contain private names.
    """

    status: Status
    text: str
    error: str = ""
    jobs: tuple[str, ...] = ()
    """The jobs that are retained for investigation."""


class Check(Struct, frozen=True):
    name: str
    title: str
    status: Status
    seconds: float
    findings: list[Finding]


def worst(statuses: Iterable[Status]) -> Status:
    """Return the most severe status, which is SKIPPED only if there is no other."""
    return min(statuses, key=list(Status).index, default=Status.SKIPPED)
