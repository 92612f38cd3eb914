"""Installs replay's hooks, and the front of each framework once the script imports that."""

from __future__ import annotations

import functools
import importlib
from typing import Final

from distroml.model.layout.obstacles import Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.injected.hooks.imports import Imports
from distroml.runtime.script.inside.restore.replay.hooks import installing

FRONTS: Final = {
    "transformers.training_args": "trainer.arguments",
    "transformers.trainer": "trainer",
    "lightning.pytorch.trainer": "lightning",
    "pytorch_lightning.trainer": "lightning",
    "accelerate.accelerator": "accelerate",
    "torchtitan.distributed.utils": "torchtitan",
}
"""The front that each module's import installs. Its ``install`` is called with the package of that module."""


@functools.cache
def install() -> None:
    installing.install()
    imports = Imports(notes="")
    imports.install(1)  # behind the one that notes imports for a standby process
    for module in FRONTS:
        imports.after(module, functools.partial(_support, module))


def _support(module: str, _: object) -> None:
    try:
        front = importlib.import_module(f"{__package__}.{FRONTS[module]}")
        front.install(module.rpartition(".")[0])
    except Exception as error:  # another version may fail in any way
        controller.fall_back(Unsupported.FRONT_NOT_LOADED(module=module, error=repr(error)))
