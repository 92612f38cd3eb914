"""Sees to it that processes of two generations never run at once in one folder, whoever has died or been forgotten.

Each program inherits a lock on a file of its own, and so does what it forks. The kernel lets go of it when the last of them is
gone. So before a generation begins to write, the locks of all earlier ones must be free.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from pathlib import Path

from distroml.runtime.script.processes import StillThere

PATIENCE_S = 30.0
LOOK_S = 0.01
WAITING = 0
"""The generation of a process that has not begun to do anything."""


class Tenancy:
    """The lock of one program.

    Args:
        folder: where the locks of a run are on this node.
    """

    def __init__(self, folder: Path, name: str, generation: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder, self._name = folder, name
        self._path = folder / f"{generation}.{name}"
        self.descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        """For the program to inherit; ``hand_over`` once it has."""
        fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def hand_over(self) -> None:
        """Leave the lock to the program."""
        os.close(self.descriptor)

    def begin(self, generation: int) -> None:
        """A program that waited is one of this generation from now on."""
        path = self._folder / f"{generation}.{self._name}"
        os.replace(self._path, path)
        self._path = path


def await_vacancy(folder: Path, generation: int) -> None:
    """Return when no program of an earlier generation is left.

    Raises:
        StillThere: some have not ended within ``PATIENCE_S``.
    """
    deadline_s = time.monotonic() + PATIENCE_S
    folder.mkdir(parents=True, exist_ok=True)
    for path in sorted(folder.iterdir()):
        number = path.name.partition(".")[0]
        if not number.isdigit() or not WAITING < int(number) < generation:
            continue
        while _is_held(path):
            if time.monotonic() >= deadline_s:
                raise StillThere(
                    f"a process of generation {number} still runs on this node {PATIENCE_S:g} s after it was ended; "
                    f"'fuser {path}' names it"
                )
            time.sleep(LOOK_S)
        path.unlink(missing_ok=True)


def _is_held(path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
