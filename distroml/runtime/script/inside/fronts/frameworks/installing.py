"""Installs replay's hooks, and the front of each framework once the script imports that."""

from __future__ import annotations

import functools

from distroml.model.layout.obstacles import Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks import FRAMEWORKS, Framework
from distroml.runtime.script.inside.injected.hooks.imports import Imports
from distroml.runtime.script.inside.restore.replay.hooks import installing


@functools.cache
def install() -> None:
    installing.install()
    imports = Imports(notes="")
    imports.install(1)  # behind the one that notes imports for a standby process
    for framework in FRAMEWORKS:
        imports.after(framework.module, functools.partial(_support, framework))


def _support(framework: Framework, module: object) -> None:
    try:
        framework.install()
    except Exception as error:  # another version may fail in any way
        controller.fall_back(
            Unsupported.FRONT_NOT_LOADED(module=framework.module, error=repr(error))
        )
