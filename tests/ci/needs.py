"""What a test needs beyond the packages that every build installs, and which tests may run side by side."""

from __future__ import annotations

from enum import Enum

from tests.suite.tiers import SLOW

INSTALL_S = {"stacks": 300.0, "extras": 150.0, "deploy-tools": 360.0}
"""The Makefile's targets that a build makes only for tests that need them, with generous times for a new machine."""

DEPLOYMENTS = "tests/deployments/"
CHAOS_RUNS = "tests/chaos/test_runs.py"


class Lane(Enum):
    SHARED = "beside any other tests"
    DEPLOY = "beside no other deploy test, since these change the host's services and networks"
    ALONE = "with the machine to itself, since chaos judges times"


def lane_of(file: str) -> Lane:
    if file.startswith(DEPLOYMENTS):
        return Lane.DEPLOY
    return Lane.ALONE if file == CHAOS_RUNS else Lane.SHARED


def targets_for(file: str, tier: str, helpers: frozenset[str]) -> tuple[str, ...]:
    """Return the targets of `INSTALL_S` that a test needs, judged by the helpers that its file loads."""
    is_needed = {
        "stacks": "tests/stacks/environments.py" in helpers,
        "extras": tier == SLOW and "tests/runtime/training/frameworks/extras.py" in helpers,
        "deploy-tools": file.startswith(DEPLOYMENTS),
    }
    return tuple(target for target in INSTALL_S if is_needed[target])
