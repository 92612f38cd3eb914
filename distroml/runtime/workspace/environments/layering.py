"""Layers a virtual environment over the node's own packages, which provide whatever it does not install.

``--system-site-packages`` is not enough: it exposes the base installation, but a node usually runs in a virtual
environment itself.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import site
import sysconfig
import venv
from collections.abc import Iterator
from importlib.metadata import Distribution, distributions
from pathlib import Path

from packaging.utils import canonicalize_name

import distroml
from distroml.runtime.workspace.environments.interpreters import SHEBANG_BYTES

_OUR_PACKAGE = Path(distroml.__file__).parent
_WRAPPER = "#!/bin/sh\n# Written by DistroML.\nexec "
_STAND_IN = "STAND-IN"


def node_folders() -> list[str]:
    """Return the node's site-packages folders in order of precedence."""
    own = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    return [folder for folder in (*own, *site.getsitepackages()) if os.path.isdir(folder)]


def node_fingerprint() -> list[str]:
    """Return a value that changes whenever the node's packages do, computed from directory listings only."""
    records = (path for folder in node_folders() for path in Path(folder).glob("*.*-info"))
    return sorted(map(str, (_OUR_PACKAGE, *records)))


def node_packages() -> dict[str, Distribution]:
    """Return the node's installed packages by normalized name."""
    packages: dict[str, Distribution] = {}
    for package in distributions(path=node_folders()):
        if names := package.metadata.get_all("Name"):  # an interrupted install leaves some without
            packages.setdefault(canonicalize_name(names[0]), package)
    return packages


def python_of(folder: Path) -> Path:
    """Return the path of an environment's interpreter."""
    return folder / "bin" / "python"


def create(folder: Path) -> None:
    """Create an empty virtual environment that falls back to the node's packages."""
    venv.create(folder, symlinks=True)
    # A script must talk to its worker through the node's DistroML, even if another version is installed.
    first = folder / "node"
    first.mkdir()
    (first / _OUR_PACKAGE.name).symlink_to(_OUR_PACKAGE)
    lines = [f"import sys; sys.path.insert(0, {str(first)!a})"]
    lines += [f"import site; site.addsitedir({directory!a})" for directory in node_folders()]
    # Such files are read in the order of their names, and editable packages must come before the node's.
    (site_of(folder) / "zz-node.pth").write_text("\n".join(lines) + "\n")


def lay_over(folder: Path, below: Path) -> None:
    """Give a virtual environment the packages of another environment with the same Python."""
    line = f"import site; site.addsitedir({str(site_of(below))!a})\n"
    (site_of(folder) / "zz-below.pth").write_text(line)


@contextlib.contextmanager
def stand_ins(folder: Path, packages: dict[str, Distribution]) -> Iterator[None]:
    """Temporarily make the node's packages look as if they were installed in the environment.

    uv follows no ``.pth`` file, so it would download them all again. A stand-in has metadata and no files: where another
    version is needed, uv removes nothing but the stand-in.
    """
    for name, package in packages.items():
        record = site_of(folder) / f"{name.replace('-', '_')}-{package.version}.dist-info"
        fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {package.version}"]
        fields += [f"Requires-Dist: {requirement}" for requirement in package.requires or ()]
        extras = package.metadata.get_all("Provides-Extra") or ()
        fields += [f"Provides-Extra: {extra}" for extra in extras]
        own = [f"{record.name}/{file},," for file in ("METADATA", "RECORD", _STAND_IN)]
        record.mkdir()
        for file, lines in (("METADATA", fields), ("RECORD", own), (_STAND_IN, [])):
            (record / file).write_text("\n".join(lines) + "\n", encoding="utf-8")
    yield
    for mark in list(site_of(folder).glob(f"*.dist-info/{_STAND_IN}")):
        shutil.rmtree(mark.parent)


def add_commands(folder: Path, commands: Path | None = None) -> None:
    """Add wrappers so that commands of underlying packages, such as ``accelerate``, use this environment.

    Args:
        commands: the directory with the original commands; by default, the node's scripts directory.
    """
    python = python_of(folder)
    for command in Path(commands or sysconfig.get_path("scripts")).glob("*"):
        own = python.with_name(command.name)
        if os.path.lexists(own) or not command.is_file():
            continue
        if not os.access(command, os.R_OK | os.X_OK):
            continue
        if script := _python_script(command):
            own.write_text(f'{_WRAPPER}{shlex.join([str(python), script])} "$@"\n')
            own.chmod(0o755)
        else:
            own.symlink_to(command)


def _python_script(command: Path) -> str | None:
    """Return the Python script behind a command, looking through DistroML's wrappers, or None for other programs."""
    with command.open("rb") as file:
        start = os.fsdecode(file.read(SHEBANG_BYTES))
    if start.startswith(_WRAPPER):
        return shlex.split(command.read_text().removeprefix(_WRAPPER))[1]
    first, _, rest = start.partition("\n")
    # The second form is what installers write where the interpreter's path is long or has a space.
    is_python = first.startswith("#!") and ("python" in first or rest.startswith("'''exec'"))
    return str(command) if is_python else None


def site_of(folder: Path) -> Path:
    """Return an environment's site-packages folder."""
    return next(folder.glob("lib/*/site-packages"))
