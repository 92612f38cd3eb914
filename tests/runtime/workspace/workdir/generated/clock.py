"""Makes the product's time pass faster, for all of this process."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from unittest.mock import patch

from distroml.common.backoff import Backoff
from distroml.runtime.workspace.workdir import working
from distroml.runtime.workspace.workdir.backup import watching

SCALE = 0.2
"""For the times of scripts and product alike."""
LARGE_BYTES_PER_S = 100
"""Makes the product take small logs and maps for some megabytes."""
_SCALED = (
    *(
        "QUIET_S",
        "SAVE_TIMEOUT_S",
        "MIN_PAUSE_S",
        "REMEMBERED_S",
        "STILL_S",
        "OVERLAP_S",
        "EVERY_S",
    ),
    *("BUSY_POLL_S", "IDLE_POLL_S", "COMMIT_EVERY_S", "PER_NODE_S"),
)


def speed_up() -> None:
    """Once. Modules import these constants from each other by value."""
    left = set(_SCALED)
    for module in _modules():
        for constant in vars(module).keys() & _SCALED:
            setattr(module, constant, getattr(module, constant) * SCALE)
            left.discard(constant)
    assert not left, f"the product has no {left} any more"
    usual = watching.CONFIRMATION
    watching.CONFIRMATION = Backoff(usual.first_s * SCALE, usual.limit_s * SCALE)


@contextmanager
def large_files() -> Iterator[None]:
    with ExitStack() as stack:
        for module in _modules():
            if hasattr(module, "BYTES_PER_S"):
                stack.enter_context(patch.object(module, "BYTES_PER_S", LARGE_BYTES_PER_S))
        yield


def _modules() -> list[ModuleType]:
    return [one for name, one in sys.modules.items() if name.startswith(f"{working.__package__}.")]
