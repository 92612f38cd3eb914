"""The checks that a job runs."""

from __future__ import annotations

from distroml.runtime.training.health.check import Check, CheckContext


def checks_of(context: CheckContext) -> list[Check]:
    """Those for faults of hosts come first: what they find would explain a spike."""
    checks: list[Check] = []
    return checks
