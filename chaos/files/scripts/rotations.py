"""Ways to keep a series of checkpoints. Each also works after a plain restart, whatever a kill has left."""

from __future__ import annotations

import contextlib
import ctypes
import glob
import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass

PARTS = ("weights", "optimizer")


@dataclass
class Overwritten:
    """A series with one name."""

    stem: str
    suffix: str
    write: Callable[[str, bytes, Callable[[], None]], None]
    content: Callable[[str, int, int], bytes]
    hold: Callable[[int, str, str], None]
    size: int
    is_folder: bool = False
    is_atomic: bool = False
    """Whether a save is written under a temporary name first."""
    tool: str = "python"
    """What renames and deletes: ``python``, ``shell`` or ``c``."""
    previous: str = ""

    def save(self, step: int) -> None:
        path = self.name(step) + ("" if self.is_folder else self.suffix)
        self.prepare(path)
        written = f"{path}.tmp" if self.is_atomic else path
        files = [written]
        if self.is_folder:
            os.makedirs(written, exist_ok=True)
            files = [f"{written}/{part}{self.suffix}" for part in PARTS]
        for part, file in zip(PARTS, files, strict=False):
            data = self.content(f"the {part} of {os.path.basename(self.stem)}", step, self.size)
            self.write(file, data, lambda: self.hold(step, "midway", path))
        if self.is_atomic:
            self.hold(step, "unnamed", path)
            if os.path.isdir(path):
                self.remove(path)
            self.rename(written, path)
        self.hold(step, "saved", path)
        self.rotate(path)
        self.previous = path
        self.hold(step, "rotated", path)

    def resume(self, step_in: Callable[[str], int]) -> int:
        """Return the step after the newest save that can be loaded."""
        step, path = max(((step_in(path), path) for path in self.saves()), default=(-1, ""))
        self.previous = path if step >= 0 else ""
        return step + 1

    def saves(self) -> list[str]:
        paths = glob.glob(f"{self.stem}*")
        return sorted(path for path in paths if not (path.endswith(".tmp") or "-latest" in path))

    def name(self, step: int) -> str:
        return self.stem

    def prepare(self, path: str) -> None:
        pass

    def rotate(self, path: str) -> None:
        pass

    def rename(self, source: str, target: str) -> None:
        if self.tool == "shell":
            subprocess.run(["mv", "-T", source, target], check=True)
        elif self.tool == "c":
            _in_c("rename", source, target)
        else:
            os.replace(source, target)

    def remove(self, path: str) -> None:
        if self.tool == "shell":
            subprocess.run(f"rm -r '{path}'", shell=True, check=True)
        elif os.path.isdir(path):
            shutil.rmtree(path)
        elif self.tool == "c":
            with contextlib.suppress(FileNotFoundError):  # as C++'s std::filesystem::remove does
                _in_c("unlink", path)
        else:
            os.remove(path)


class BackedUp(Overwritten):
    """A series with one name, whose last save is renamed before the next is written."""

    def prepare(self, path: str) -> None:
        if os.path.isdir(path) and os.path.isdir(f"{path}.old"):
            self.remove(f"{path}.old")
        if os.path.exists(path):
            self.rename(path, f"{path}.old")


class Remembered(Overwritten):
    """A numbered series that deletes the save which a variable names, and counts on its being there."""

    def name(self, step: int) -> str:
        return f"{self.stem}-{step:02}"

    def rotate(self, path: str) -> None:
        if self.previous not in ("", path):
            self.remove(self.previous)


class Listed(Remembered):
    """A numbered series that lists its saves, and keeps the two with the highest numbers."""

    def rotate(self, path: str) -> None:
        for old in self.saves()[:-2]:
            self.remove(old)


class Linked(Remembered):
    """A numbered series with a symbolic link to its newest save."""

    def rotate(self, path: str) -> None:
        latest = f"{self.stem}-latest"
        if os.path.lexists(f"{latest}.tmp"):
            os.remove(f"{latest}.tmp")
        self.link(path, f"{latest}.tmp")
        os.replace(f"{latest}.tmp", latest)
        super().rotate(path)

    def link(self, path: str, name: str) -> None:
        os.symlink(os.path.basename(path), name)


class HardLinked(Linked):
    """A numbered series of files whose newest has a second name."""

    def link(self, path: str, name: str) -> None:
        os.link(path, name)


def _in_c(function: str, *paths: str) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*map(os.fsencode, paths)):
        raise OSError(ctypes.get_errno(), f"{function} has failed", paths[0])
