"""Finds an interpreter of a given version on the node, or installs one into the cache."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from packaging.specifiers import SpecifierSet

from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import UnmetRequirement, other_python
from distroml.runtime.workspace.environments.installing import Installer
from distroml.runtime.workspace.environments.interpreters import Interpreter, probe
from distroml.runtime.workspace.environments.kinds import conda
from distroml.runtime.workspace.environments.layering import python_of
from distroml.runtime.workspace.environments.recipe import Recipe

_PREFERRED: Final = ("3.11", "3.12", "3.13", "3.14", "3.15", "3.10", "3.9", "3.8")
"""Python versions in order of preference, starting with the oldest supported one, which has the most wheels."""
_LATE_PATCH: Final = 99
_PIN: Final = re.compile(r"(?:c?python[-@]?)?(3\.\d+(?:\.\d+)?)(?:-.*)?")


def named(python: str, builder: Builder) -> Interpreter:
    """Return the interpreter that ``python`` names by path or version, installing that version if necessary.

    Raises:
        UnmetRequirement: the node has none, and cannot install one.
    """
    if os.sep in python:
        return probe(os.path.expanduser(python), builder.variables)
    return _obtain([python], SpecifierSet(f"=={python}.*"), builder)


def for_recipe(recipe: Recipe, builder: Builder) -> Interpreter:
    """Return the interpreter that ``.python-version`` asks for, or else one that ``requires-python`` allows.

    Raises:
        UnmetRequirement: the node has none, and cannot install one.
    """
    if recipe.pinned_python:
        pin = _PIN.fullmatch(recipe.pinned_python)
        if pin is None:
            raise UnmetRequirement(
                f"has a .python-version that says {recipe.pinned_python!r}. Write a version such as 3.12 there, or give --python"
            )
        return named(pin[1], builder)
    allowed = recipe.requires_python
    versions = [version for version in _PREFERRED if allowed.contains(f"{version}.{_LATE_PATCH}")]
    bounds = sorted(specifier.version for specifier in allowed if _PIN.fullmatch(specifier.version))
    versions = versions or [
        version for version in bounds if allowed.contains(version) and _minor(version) in _PREFERRED
    ]
    return _obtain(versions, allowed, builder)


def under_plain_name(found: Interpreter, builder: Builder) -> Path:
    """Return a path to the interpreter ``found`` whose file name is ``python``, as shell scripts expect.

    An interpreter such as ``/usr/bin/python3.12`` is wrapped in an empty virtual environment that sees its packages.
    """
    plain = Path(found.path).with_name("python")
    if plain.exists() and plain.samefile(found.path):
        return plain
    folder = builder.folder_for(found.path, found.version, section="pythons")
    builder.build(
        folder,
        f"a link to {found.path}",
        lambda installer: installer.create_venv(found.path, "--system-site-packages"),
    )
    return python_of(folder)


def _obtain(versions: Sequence[str], allowed: SpecifierSet, builder: Builder) -> Interpreter:
    for path in _candidates(versions, builder.variables):
        # A candidate may be a shim of pyenv for a version that is not selected.
        with suppress(UnmetRequirement):
            interpreter = probe(path, builder.variables)
            if allowed.contains(interpreter.release):
                return interpreter
    if not versions:
        raise other_python(str(allowed))
    folder = builder.folder_for(versions[0], section="pythons")
    builder.build(folder, f"Python {versions[0]}", partial(_install, versions[0]))
    return probe(str(max(folder.glob("*/bin/python"))), builder.variables)


def _candidates(versions: Sequence[str], variables: Mapping[str, str]) -> Iterator[str]:
    """List the node's own interpreter, and those of these versions on the ``PATH`` and in the folders of uv and pyenv."""
    yield sys.executable
    home = os.path.expanduser("~")
    data = variables.get("XDG_DATA_HOME", f"{home}/.local/share")
    of_uv = Path(variables.get("UV_PYTHON_INSTALL_DIR", f"{data}/uv/python"))
    of_pyenv = Path(variables.get("PYENV_ROOT", f"{home}/.pyenv"), "versions")
    for minor in map(_minor, versions):
        folders = os.get_exec_path(variables)
        with suppress(OSError):
            managed = sorted([*of_uv.glob(f"cpython-{minor}.*"), *of_pyenv.glob(f"{minor}.*[0-9]")])
            folders += [
                str(directory / "bin") for directory in managed if "+" not in directory.name
            ]
        yield from filter(
            None, (shutil.which(f"python{minor}", path=directory) for directory in folders)
        )


def _install(version: str, installer: Installer) -> None:
    advice = f"Put python{_minor(version)} on the node's PATH, or give the path of an interpreter as python"
    try:
        if conda.find_tool(installer.variables):
            conda.create(installer, ["conda-forge", "nodefaults"], [f"python={version}"])
        elif installer.uv is not None:
            where = ("--no-bin", "--install-dir", installer.folder)
            installer.call(installer.uv, "python", "install", *where, version)
        else:
            raise UnmetRequirement("needs uv, micromamba, mamba or conda")
    except UnmetRequirement as error:
        cause = str(error).partition(". ")[0]
        raise type(error)(
            f"needs Python {version}, which the node lacks and could not install (it {cause}). {advice}"
        ) from None


def _minor(version: str) -> str:
    return ".".join(version.split(".")[:2])
