"""Recovery for unmodified scripts that use Lightning's ``Trainer`` with DDP or a sharded strategy.

Nothing here imports Lightning. Each function receives the name of the package that the script uses,
``lightning.pytorch`` or ``pytorch_lightning``.
"""

from __future__ import annotations

from distroml.model.layout.obstacles import Unsupported
from distroml.runtime.script.inside.fronts.frameworks.lightning import (
    checkpoints,
    fit,
    logged,
    loggers,
    sizing,
)
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import (
    fall_back_in,
    install_hooks,
)
from distroml.runtime.script.inside.probing import why_unfit
from distroml.runtime.script.inside.state.loaders import persistent


def install(package: str) -> None:
    fabric = "lightning.fabric" if package == "lightning.pytorch" else "lightning_fabric"
    fall_back_in(
        f"{fabric}.fabric:Fabric.__init__",
        Unsupported.FABRIC(),
    )
    hooks = fit.hooks(package) | checkpoints.hooks(package) | loggers.hooks(fabric)
    hooks |= sizing.hooks(package)
    if obstacle := why_unfit([*hooks, *logged.needs(package)]):
        fall_back_in(f"{package}.trainer:Trainer.__init__", obstacle)
    else:
        persistent.install()
        install_hooks(hooks)
