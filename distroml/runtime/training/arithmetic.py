"""The arithmetic version of this worker, which selects behavior that affects exact results.

A job keeps the version that it started with, so an upgrade neither changes its result nor rejects code that used to
run. Code that would change such a job's results checks a flag in ``state.arithmetic_flags``. ``docs/reference/behavior/upgrades.md`` lists
the differences.
"""

from __future__ import annotations

from distroml.model import NEWEST_ARITHMETIC

_version = NEWEST_ARITHMETIC


def use(version: int) -> None:
    """Set the arithmetic version for the whole process, which serves a single job."""
    global _version
    _version = version
