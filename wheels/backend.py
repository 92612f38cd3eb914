"""Builds the wheels, for pip and other installers (PEP 517): setuptools does it, from a changed copy of the sources.

The package index has PySyncObj as a source distribution only, which some hosts may not or cannot build. So a wheel has the
unmodified library with it, under its own licence, and does not ask for it. ``distroml-client`` is the same package for
who does not train: it asks for less. It is built with ``--config-settings client=yes``.

Every install but the client's also gets the start-up hook of ``DISTROML_TORCHRUN``. Setuptools cannot put files at the top
of ``site-packages`` in an editable install, so they are added to the finished wheel.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import re
import shutil
import tempfile
import tomllib
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Any

from setuptools import build_meta
from setuptools.build_meta import (
    build_sdist,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
)

__all__ = [
    "build_editable",
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_editable",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_editable",
]

LIBRARY = "pysyncobj"
FOR_TRAINING = ("numpy", "nvidia-ml-py", "safetensors", "torch")
"""What a client does without; ``distroml.common.missing_packages`` tells its users, and a node what it lacks for NVML."""
SOURCES = ("LICENSE", "README.md", "distroml", "pyproject.toml")
HOOK = "distroml/launcher/started_by/torchrun/hook.py"
CALL_OF_HOOK = (
    'import os; os.environ.get("DISTROML_TORCHRUN", "") not in ("", "0")'
    ' and __import__("_distroml_torchrun").install()\n'
)
"""The line that Python runs at each start. Without the variable, it does nothing."""

Settings = dict[str, Any] | None


def get_requires_for_build_wheel(config_settings: Settings = None) -> list[str]:
    """The library, in the version that the project asks for."""
    return [_pin()]


def build_wheel(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    """Build ``distroml``, or ``distroml-client``; returns the name of the file."""
    target = str(Path(wheel_directory).resolve())
    with tempfile.TemporaryDirectory(prefix="distroml-wheel-") as place:
        tree = Path(place)
        for name in SOURCES:
            copy = shutil.copytree if Path(name).is_dir() else shutil.copy
            copy(name, tree / name)
        _bundle(tree)
        project = tree / "pyproject.toml"
        client = bool((config_settings or {}).get("client"))
        project.write_text(changed(project.read_text(), client=client))
        with contextlib.chdir(tree):
            wheel = str(build_meta.build_wheel(target))
    if not client:
        _add_start_hook(Path(target, wheel))
    return wheel


def build_editable(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    """Build the wheel for ``pip install -e``; returns the name of the file."""
    wheel = str(build_meta.build_editable(wheel_directory, config_settings, metadata_directory))
    _add_start_hook(Path(wheel_directory, wheel))
    return wheel


def changed(project: str, *, client: bool) -> str:
    """The text of pyproject.toml for a wheel."""
    absent = (LIBRARY, *(FOR_TRAINING if client else ()))
    project = re.sub(rf'^    "({"|".join(absent)})\b.*\n', "", project, flags=re.MULTILINE)
    project = project.replace('license = "Apache-2.0"', 'license = "Apache-2.0 AND MIT"')
    project = project.replace('["LICENSE"]', f'["LICENSE", "LICENSE.{LIBRARY}"]')
    return project.replace('name = "distroml"', 'name = "distroml-client"') if client else project


def _add_start_hook(wheel: Path) -> None:
    """Add the hook's files to a wheel, and to the record by which installers check and remove them."""
    files = {
        "_distroml_torchrun.py": Path(HOOK).read_bytes(),
        "distroml_torchrun.pth": CALL_OF_HOOK.encode(),
    }
    records = "".join(f"{name},{_digest(data)},{len(data)}\n" for name, data in files.items())
    with zipfile.ZipFile(wheel) as built:
        entries = [(entry, built.read(entry)) for entry in built.infolist()]
    with zipfile.ZipFile(wheel, "w") as rebuilt:
        for name, data in files.items():
            added = zipfile.ZipInfo(name, entries[0][0].date_time)
            added.external_attr = 0o100644 << 16
            rebuilt.writestr(added, data)
        for entry, data in entries:
            is_record = entry.filename.endswith(".dist-info/RECORD")
            rebuilt.writestr(entry, records.encode() + data if is_record else data)


def _digest(data: bytes) -> str:
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")


def _pin() -> str:
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    return next(str(one) for one in project["dependencies"] if one.startswith(LIBRARY))


def _bundle(tree: Path) -> None:
    """Put the library and its licence where ``distroml.consensus.raft.library.bundle`` and the wheel's metadata have them."""
    installed = metadata.distribution(LIBRARY)
    if f"{LIBRARY}=={installed.version}" != _pin():
        raise SystemExit(f"{_pin()} must be installed to build a wheel, not {installed.version}")
    source = str(installed.locate_file(LIBRARY))
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(
        source, tree / "distroml/consensus/raft/library/bundled" / LIBRARY, ignore=ignored
    )
    # Our copy, because pip before 23.1 (Debian 12) installs the library without it.
    shutil.copy(Path(__file__).with_name(f"LICENSE.{LIBRARY}"), tree)
