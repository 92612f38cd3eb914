"""Makes the product's time pass faster, for all of this process."""

from __future__ import annotations

import sys

SCALE = 0.2
"""For the times of scripts and product alike."""
_SCALED = (
    *("QUIET_S", "PATIENCE_S", "RESTLESS_S", "REMEMBERED_S", "STILL_S", "OVERLAP_S", "EVERY_S"),
    *("BUSY_LOOK_S", "IDLE_LOOK_S", "COMMIT_EVERY_S", "PER_NODE_S", "MAX_CONFIRMATION_S"),
)


def speed_up() -> None:
    """Once, when the product is imported. Modules import these constants from each other by value."""
    left = set(_SCALED)
    for name, module in list(sys.modules.items()):
        if name.startswith("distroml.runtime.folder."):
            for constant in vars(module).keys() & _SCALED:
                setattr(module, constant, getattr(module, constant) * SCALE)
                left.discard(constant)
    assert not left, f"the product has no {left} any more"
