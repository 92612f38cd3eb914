"""Builds a layered environment, which installs only what is missing from the node's own packages."""

from __future__ import annotations

import platform
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from distroml.runtime.workspace.environments import layering
from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import OtherTorch, diagnose, missing_uv
from distroml.runtime.workspace.environments.installing import Installer
from distroml.runtime.workspace.environments.locked import CAN_READ_LOCKS, requirements_of
from distroml.runtime.workspace.environments.recipe import Kind, Recipe

_REFUSAL: Final = "cannot-be-layered"
"""The file that records why layering failed, so that later workers need not query an index again."""


class CannotLayer(Exception):
    """A job's dependencies cannot be installed on top of the node's Python and packages.

    The message continues a sentence whose subject is the dependency file.
    """


def obtain(recipe: Recipe, builder: Builder) -> Path:
    """Return the folder of the recipe's layered environment, building it if necessary.

    Raises:
        CannotLayer: the recipe needs a standalone environment.
        UnmetRequirement: the environment cannot be built.
    """
    if not recipe.requires_python.contains(platform.python_version().rstrip("+"), True):
        raise CannotLayer(f"needs Python {recipe.requires_python}")
    if recipe.names_torch_file:
        raise CannotLayer("names a file for torch")
    sources = recipe.sources - {"torch"} if find_spec("torch") else recipe.sources
    if sources or not recipe.lists_dependencies:
        raise CannotLayer("has sources or dependencies that only uv can find")
    if recipe.kind in (Kind.PYLOCK, Kind.UV_LOCK) and not CAN_READ_LOCKS:
        raise CannotLayer("can be layered only if the node has packaging 26.1 or later")
    node = (sys.version, sys.base_prefix, layering.node_fingerprint())
    folder = builder.folder_for(recipe.file, recipe.digests(), node, text=recipe.text)
    builder.build(folder, str(recipe.file), partial(_make, recipe))
    if (folder / _REFUSAL).exists():
        raise CannotLayer((folder / _REFUSAL).read_text())
    return folder


def _make(recipe: Recipe, installer: Installer) -> None:
    layering.create(installer.folder)
    recipe.copy_to(installer.sources)
    try:
        _install(recipe, installer)
    except OtherTorch as error:
        (installer.folder / _REFUSAL).write_text(str(error))
    else:
        layering.add_commands(installer.folder)


def _install(recipe: Recipe, installer: Installer) -> None:
    python, packages = layering.python_of(installer.folder), layering.node_packages()
    versions = {name: package.version for name, package in packages.items()}
    if recipe.kind in (Kind.PYLOCK, Kind.UV_LOCK):
        file = installer.sources / recipe.file
        lock = file if recipe.kind is Kind.PYLOCK else _export(file, python, installer)
        listed = installer.write_list("requirements.txt", requirements_of(lock, versions))
        installer.install(python, "--no-deps", "-r", listed)
        return
    listed = f"./{recipe.file}"
    if recipe.kind is Kind.PROJECT:
        listed = installer.write_list("requirements.txt", recipe.dependencies)
    torch = versions.get("torch", "")
    constraints = installer.write_list("constraints.txt", [f"torch=={torch}"] if torch else [])
    with layering.stand_ins(installer.folder, packages if installer.uv else {}):
        installer.install(
            python, "-r", listed, "-c", constraints, explain=partial(diagnose, torch=torch)
        )


def _export(uv_lock: Path, python: Path, installer: Installer) -> Path:
    if installer.uv is None:
        raise missing_uv()
    exported = uv_lock.with_name("pylock.toml")
    what = ("--frozen", "--no-dev", "--no-emit-project", "--project", uv_lock.parent)
    installer.call(installer.uv, "export", "-q", *what, "--python", python, "-o", exported)
    return exported
