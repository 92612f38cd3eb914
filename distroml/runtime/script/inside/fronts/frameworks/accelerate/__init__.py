"""Recovery in place for custom Accelerate loops that use ``for epoch in distroml.epochs(n)``.

Nothing here imports Accelerate or torch before the script has, since that line also runs outside of jobs.
"""

from __future__ import annotations


def install(package: str) -> None:
    from distroml.runtime.script.inside.fronts.frameworks.accelerate import accelerators
    from distroml.runtime.script.inside.state.loaders import persistent

    persistent.install()
    accelerators.install()
