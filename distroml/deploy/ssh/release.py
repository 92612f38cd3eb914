"""What ``--install`` puts on hosts: a wheel that is given or built here, never one found by name."""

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
    """It is saved with the cluster, so that hosts which are added later get the same."""

    id: str
    """The same for the same content, whenever it was built."""
    file_name: str
    wheel: bytes
    extras: str
    constraints: str


def release_of(source: str) -> Release:
    """From the path of a checkout or wheel, which may end in extras as for pip: ``.[s3]``.

    Raises:
        ConfigError: it is neither, or cannot be built.
    """
    extras = found[0] if (found := re.search(r"\[[\w, -]+\]\Z", source)) else ""
    path = Path(source.removesuffix(extras)).expanduser().absolute()
    try:
        if path.match("distroml*.whl"):
            return _read(path, extras, path.with_name("constraints.txt"))
        if (path / "distroml" / "node").is_dir():
            with tempfile.TemporaryDirectory() as place:
                return _read(_build(path, Path(place)), extras, path / "constraints.txt")
    except (OSError, UnicodeError, zipfile.BadZipFile, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"--install {source} cannot be used: {error}.") from None
    raise ConfigError(f"--install: {path} is neither a checkout nor a wheel of DistroML.")


def _build(checkout: Path, place: Path) -> Path:
    done = subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", place, checkout],
        capture_output=True,
        errors="replace",
        timeout=BUILD_TIMEOUT_S,
    )
    if done.returncode:
        raise ConfigError(f"pip cannot build {checkout}; give --install a wheel.\n{done.stderr}")
    return next(place.glob("*.whl"))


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
