"""File systems that can really be full."""

from __future__ import annotations

import contextlib
import itertools
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest


@contextlib.contextmanager
def mounted(place: Path, options: str = "size=32m,nr_inodes=500") -> Iterator[Path]:
    """A tmpfs at a new directory."""
    place.mkdir(parents=True)
    command = ["mount", "-t", "tmpfs", "-o", f"{options},mode=700", "tmpfs", str(place)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"a small file system cannot be mounted here: {done.stderr.strip()}")
    try:
        yield place
    finally:
        subprocess.run(["umount", "--lazy", str(place)], check=True)


def take_bytes(place: Path) -> None:
    with (place / "ballast").open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(65536))


def take_inodes(place: Path) -> None:
    with contextlib.suppress(OSError):
        for number in itertools.count():
            (place / f"ballast-{number}").touch()


def give_back(place: Path) -> None:
    for path in place.glob("ballast*"):
        path.unlink()
