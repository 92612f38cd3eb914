"""Builds and activates conda environments, with micromamba, mamba or conda."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from string import Template
from typing import Final

from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import UnmetRequirement, diagnose_conda
from distroml.runtime.workspace.environments.installing import Installer
from distroml.runtime.workspace.environments.layering import python_of
from distroml.runtime.workspace.environments.recipe import Recipe

PREFIX: Final = "conda"
"""The environment's subdirectory in its cache folder; conda tools insist on creating it themselves."""
ACTIVATION_TIMEOUT_S: Final = 120.0
_TOOLS: Final = ("micromamba", "mamba", "conda")
_ACTIVATE: Final = (
    'for script in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do . "$script" >&2; done; '
    'exec "$0" -I -S -c "import json, os; print(json.dumps(dict(os.environ)))"'
)
_OF_THE_SHELL: Final = frozenset({"_", "PWD", "OLDPWD", "SHLVL", "LC_CTYPE"})


def find_tool(variables: Mapping[str, str]) -> str | None:
    """Return the conda tool named by ``MAMBA_EXE`` or ``CONDA_EXE``, else the fastest on the ``PATH``, or None."""
    named = filter(None, (variables.get("MAMBA_EXE"), variables.get("CONDA_EXE"), *_TOOLS))
    return next(
        filter(None, (shutil.which(name, path=variables.get("PATH")) for name in named)), None
    )


def obtain(recipe: Recipe, version: str | None, builder: Builder) -> Path:
    """Return the prefix of a conda file's environment, which is built if need be.

    Args:
        version: the Python version that the job requests, if any.

    Raises:
        UnmetRequirement: the environment cannot be built.
    """
    if version and os.sep in version:
        raise UnmetRequirement(
            "brings its own interpreter, so python cannot be a path. Leave one of the two out"
        )
    if version and recipe.conda.names("python"):
        raise UnmetRequirement("lists python, and so does the job. Leave one of the two out")
    folder = builder.folder_for(recipe.file, recipe.digests(), version, text=recipe.text)
    builder.build(folder, str(recipe.file), partial(_make, recipe, version))
    return folder / PREFIX


def create(installer: Installer, channels: Sequence[str], packages: Sequence[str]) -> None:
    """Install conda packages into ``PREFIX`` of the installer's folder."""
    tool = find_tool(installer.variables)
    if tool is None:
        raise UnmetRequirement(
            "needs micromamba, mamba or conda, which are missing on the node. Put one on the node's PATH, or name it in "
            "MAMBA_EXE or CONDA_EXE"
        )
    options = ["--yes", "--prefix", str(installer.folder / PREFIX)]
    for channel in channels:
        expanded = Template(channel).safe_substitute(installer.variables)
        options += ["--override-channels"] if channel == "nodefaults" else ["--channel", expanded]
    # The cache deletes environments without telling conda, whose list of them would only grow.
    installer.variables["CONDA_REGISTER_ENVS"] = "false"
    installer.variables.pop("PYTHONPATH", None)
    installer.call(tool, "create", *options, *packages, explain=diagnose_conda)


def activation(prefix: Path, recipe: Recipe, variables: Mapping[str, str]) -> dict[str, str]:
    """Return what ``conda activate`` changes in ``variables``. Packages such as CUDA and MKL bring scripts for that.

    Raises:
        UnmetRequirement: such a script fails or hangs.
    """
    changed = {
        "CONDA_PREFIX": str(prefix),
        "CONDA_DEFAULT_ENV": str(prefix),
        "PATH": os.pathsep.join([str(prefix / "bin"), variables.get("PATH", os.defpath)]),
        "PYTHONNOUSERSITE": "1",  # or packages in ~/.local would hide those of the file
    }
    for file in sorted(prefix.glob("etc/conda/env_vars.d/*.json")):
        changed |= json.loads(file.read_bytes())
    changed |= recipe.conda.variables
    if not any(prefix.glob("etc/conda/activate.d/*.sh")):
        return changed
    try:
        output = subprocess.check_output(
            [shutil.which("bash") or "/bin/sh", "-c", _ACTIVATE, sys.executable],
            env={**variables, **changed},
            stdin=subprocess.DEVNULL,
            timeout=ACTIVATION_TIMEOUT_S,
        )
        after = json.loads(output)
    except (subprocess.SubprocessError, ValueError):
        raise UnmetRequirement(
            f"cannot be activated: a script in {prefix}/etc/conda/activate.d exits or hangs. Choose another version of its package"
        ) from None
    names = sorted(after.keys() - _OF_THE_SHELL)
    return changed | {name: after[name] for name in names if after[name] != variables.get(name)}


def _make(recipe: Recipe, version: str | None, installer: Installer) -> None:
    file, prefix = recipe.conda, installer.folder / PREFIX
    packages = list(file.packages)
    if not file.names("python"):
        packages.append(f"python={version}" if version else "python")
    if file.pip and not file.names("pip"):
        packages.append("pip")
    recipe.copy_to(installer.sources)
    create(installer, file.channels, packages)
    if file.pip:
        # Like conda, use the environment's own pip, and resolve paths relative to the file's folder.
        listed = (installer.sources / recipe.file).with_suffix(".pip-section.txt")
        listed.write_text("\n".join(file.pip) + "\n", encoding="utf-8")
        installer.variables |= activation(prefix, recipe, installer.variables)
        installer.variables["PIP_ROOT_USER_ACTION"] = "ignore"
        pip = (python_of(prefix), "-Iu", "-m", "pip")
        installer.call(*pip, "install", "-r", listed.name, cwd=listed.parent)
