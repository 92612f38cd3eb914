"""Makes the product's time pass faster, for all of this process."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from unittest.mock import patch

from distroml.runtime.workspace.workdir import working

SCALE = 0.2
"""For the times of scripts and product alike."""
LARGE_BYTES_PER_S = 100
"""Makes the product take small logs and maps for some megabytes."""
_SCALED = (
    *("QUIET_S", "PATIENCE_S", "RESTLESS_S", "REMEMBERED_S", "STILL_S", "OVERLAP_S", "EVERY_S"),
    *("BUSY_LOOK_S", "IDLE_LOOK_S", "COMMIT_EVERY_S", "PER_NODE_S", "MAX_CONFIRMATION_S"),
)


def speed_up() -> None:
    """Once. Modules import these constants from each other by value."""
    left = set(_SCALED)
    for module in _modules():
        for constant in vars(module).keys() & _SCALED:
            setattr(module, constant, getattr(module, constant) * SCALE)
            left.discard(constant)
    assert not left, f"the product has no {left} any more"


@contextmanager
def large_files() -> Iterator[None]:
    with ExitStack() as stack:
        for module in _modules():
            if hasattr(module, "BYTES_PER_S"):
                stack.enter_context(patch.object(module, "BYTES_PER_S", LARGE_BYTES_PER_S))
        yield


def _modules() -> list[ModuleType]:
    return [one for name, one in sys.modules.items() if name.startswith(f"{working.__package__}.")]
