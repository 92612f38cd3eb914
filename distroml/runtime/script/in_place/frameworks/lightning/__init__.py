"""Lightning's ``Trainer`` with the strategy ``ddp``, as ``lightning.pytorch`` or ``pytorch_lightning``; the script is unchanged.

Nothing here imports Lightning: each function is given the package that the script uses.
"""

from __future__ import annotations

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

from distroml.runtime.script.in_place import steps
from distroml.runtime.script.in_place.frameworks import LIGHTNING, PYTORCH_LIGHTNING
from distroml.runtime.script.in_place.frameworks.lightning import checkpoints, fit, loggers
from distroml.runtime.script.inside.imports import wrap


def install(package: str) -> None:
    is_unified = package == "lightning.pytorch"
    if reason := (LIGHTNING if is_unified else PYTORCH_LIGHTNING).why_untried():
        _fall_back_with(f"{package}.trainer:Trainer", reason)
        return
    fabric = "lightning.fabric" if is_unified else "lightning_fabric"
    _fall_back_with(
        f"{fabric}.fabric:Fabric", "it uses Lightning Fabric, whose loop is the script's own"
    )
    fit.install(package)
    checkpoints.install(package)
    loggers.install(fabric)


def _fall_back_with(class_name: str, reason: str) -> None:
    def construct(init: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        steps.fall_back(reason)
        init(*arguments, **named)

    wrap(resolve_name(class_name), "__init__", construct)
