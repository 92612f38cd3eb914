"""Builds a virtual environment that is independent of the node's packages, for any interpreter."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import (
    UnmetRequirement,
    missing_uv,
    other_python,
)
from distroml.runtime.workspace.environments.installing import Installer
from distroml.runtime.workspace.environments.interpreters import Interpreter
from distroml.runtime.workspace.environments.layering import python_of
from distroml.runtime.workspace.environments.locked import CAN_READ_LOCKS, requirements_of
from distroml.runtime.workspace.environments.recipe import Kind, Recipe


def obtain(recipe: Recipe, base: Interpreter, builder: Builder) -> Path:
    """Return the folder of the recipe's standalone environment, building it if necessary.

    Raises:
        UnmetRequirement: the environment cannot be built.
    """
    if not recipe.requires_python.contains(base.release):
        raise other_python(f"{recipe.requires_python}, not {base.release}")
    if recipe.is_uv_project:
        recipe = recipe.for_uv_sync()
    python = (os.path.realpath(base.path), base.version)
    folder = builder.folder_for(recipe.file, recipe.digests(), python, text=recipe.text)
    builder.build(folder, f"{recipe.file} for Python {base.release}", partial(_make, recipe, base))
    return folder


def _make(recipe: Recipe, base: Interpreter, installer: Installer) -> None:
    installer.create_venv(base.path)
    recipe.copy_to(installer.sources)
    installer.variables.pop("PYTHONPATH", None)  # otherwise pip treats packages there as installed
    python = python_of(installer.folder)
    if recipe.is_uv_project:
        _sync(recipe, installer)
    elif recipe.kind is Kind.PYLOCK and installer.uv is None and not CAN_READ_LOCKS:
        raise UnmetRequirement(
            "needs uv, or packaging 26.1 or later. Install one of them on the node"
        )
    elif recipe.kind is Kind.PYLOCK and CAN_READ_LOCKS:
        lines = requirements_of(installer.sources / recipe.file, {}, base)
        installer.install(
            python, "--no-deps", "-r", installer.write_list("requirements.txt", lines)
        )
    elif recipe.kind is Kind.PROJECT:
        installer.install(
            python, "-r", installer.write_list("requirements.txt", recipe.dependencies)
        )
    else:
        installer.install(python, "-r", f"./{recipe.file}")


def _sync(recipe: Recipe, installer: Installer) -> None:
    """Install a project with ``uv sync``, so its sources, indexes and settings work as they do for the user."""
    if installer.uv is None:
        raise missing_uv()
    installer.variables.pop("VIRTUAL_ENV", None)
    installer.variables["UV_PROJECT_ENVIRONMENT"] = str(installer.folder)
    options = ["--no-dev", "--no-install-project", "--python", str(python_of(installer.folder))]
    options += ["--frozen"] if recipe.kind is Kind.UV_LOCK else installer.uv_options()
    installer.call(installer.uv, "sync", *options, cwd=installer.sources / recipe.file.parent)
