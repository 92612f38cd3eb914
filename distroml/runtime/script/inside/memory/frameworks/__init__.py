"""Memory snapshots of a framework's training, behind the API of ``in_place.steps``.

In ``restarting``, all ranks restart from them. ``surviving`` takes them ``beside`` recovery in place, so that they can
be written to a state directory. Both save the same ``parts``.
"""

from __future__ import annotations

import os

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.in_place import steps
from distroml.runtime.script.inside.memory.frameworks.restarting import FromMemory
from distroml.runtime.script.inside.memory.frameworks.surviving import WithSurvivors
from distroml.runtime.script.inside.memory.kept import wire


def install() -> None:
    """Register the recoveries with memory snapshots with the framework integrations."""
    steps.offer(FromMemory, _for_kept_state)


def _for_kept_state() -> steps.Recovery | None:
    if not os.environ.get(wire.SOCKET_VARIABLE):
        return None
    if os.environ.get("WORLD_SIZE") != "1":
        return WithSurvivors()
    return FromMemory() if log.begins_loop() else None
