"""Prepares the wheel that ``distroml up --install`` sends to hosts.

The wheel is a local file or is built from a checkout. It is never looked up on a package index.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Final

from msgspec import Struct

from distroml.errors import ConfigError

BUILD_TIMEOUT_S: Final = 600


class Release(Struct, frozen=True, kw_only=True):
    """A DistroML wheel with the extras and version constraints to install it with.

    It is saved with the cluster, so that hosts added later get the same version.
    """

    id: str
    """A content hash that does not depend on the build time."""
    file_name: str
    wheel: bytes
    extras: str
    constraints: str


def release_of(source: str) -> Release:
    """Create a release from the path of a checkout or wheel, with optional extras as in ``.[s3]``.

    Raises:
        ConfigError: the path is neither a checkout nor a wheel, or the build failed.
    """
    extras = match[0] if (match := re.search(r"\[[\w, -]+\]\Z", source)) else ""
    path = Path(source.removesuffix(extras)).expanduser().absolute()
    try:
        if path.match("distroml*.whl"):
            return _read(path, extras, path.with_name("constraints.txt"))
        if (path / "distroml" / "node").is_dir():
            with tempfile.TemporaryDirectory() as directory:
                return _read(_build(path, Path(directory)), extras, path / "constraints.txt")
    except (OSError, UnicodeError, zipfile.BadZipFile, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"--install {source} cannot be used: {error}.") from None
    raise ConfigError(f"--install: {path} is neither a checkout nor a wheel of DistroML.")


def _build(checkout: Path, directory: Path) -> Path:
    result = subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", directory, checkout],
        capture_output=True,
        errors="replace",
        timeout=BUILD_TIMEOUT_S,
    )
    if result.returncode:
        raise ConfigError(f"pip cannot build {checkout}; give --install a wheel.\n{result.stderr}")
    return next(directory.glob("*.whl"))


def _read(wheel: Path, extras: str, pins: Path) -> Release:
    constraints = pins.read_text() if pins.exists() else ""
    digest = hashlib.sha256(f"{extras}{constraints}".encode())
    with zipfile.ZipFile(wheel) as archive:
        for name in sorted(archive.namelist()):
            digest.update(archive.read(name))
    return Release(
        id=digest.hexdigest()[:12],
        file_name=wheel.name,
        wheel=wheel.read_bytes(),
        extras=extras,
        constraints=constraints,
    )
