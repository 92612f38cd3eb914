"""Recovery in place for custom Accelerate loops that use ``for epoch in distroml.epochs(n)``.

Nothing here imports Accelerate or torch before the script has, since that line also runs outside of jobs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import FrameType

follow: Callable[[range, Iterable[int], FrameType], Iterable[int]] | None = None
"""A function that takes the epoch range, an iterable over it and the caller's frame, and returns what the script loops over.

It is None until a script with recovery in place imports Accelerate.
"""


def install(package: str) -> None:
    from distroml.runtime.script.inside.fronts.frameworks.accelerate import accelerators
    from distroml.runtime.script.inside.state.loaders import persistent

    global follow
    persistent.install()
    follow = accelerators.install()
