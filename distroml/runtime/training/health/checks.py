"""The checks that a job runs."""

from __future__ import annotations

from distroml.runtime.training.health.audits.check import Audits
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.divergence.check import Divergence
from distroml.runtime.training.health.holders.check import HoldersCompare, can_compare
from distroml.runtime.training.health.slow.check import SlowRanks, can_examine


def checks_of(context: CheckContext) -> list[Check]:
    """Create the job's health checks in calling order.

    Checks for faulty hosts precede the divergence check, because their findings would explain a loss spike.
    """
    checks: list[Check] = []
    failed = context.health.failed_checks
    if can_compare(context) and "comparisons" not in failed:
        checks.append(HoldersCompare(context))
    if "audits" not in failed:
        checks.append(Audits(context))
    if context.strategy.spec.health.on_divergence is not None and "divergence" not in failed:
        checks.append(Divergence(context))
    if can_examine(context) and "slow_ranks" not in failed:
        checks.insert(0, SlowRanks(context))  # first, so that it does not time the others
    return checks
