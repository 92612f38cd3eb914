"""Which files are a script's output, and so go back to a snapshot.

Flags do not: tiny files with which a script tells itself or others what has happened, such as a pid or "this was tried".
"""

from __future__ import annotations

import os
import re
import stat

from ... import callers
from ..save_files import (
    LARGE_BYTES,
    SET_ASIDE,
    SaveFiles,
    formats,
    is_binary_state,
    may_be_data,
    names,
)
from ..set_aside import is_within
from .segments import PREFIX

MAX_FLAG_BYTES = 64
MAX_FOLLOWED_ALIKE = 32
"""How many files with one suffix a process may write into one folder in one interval, before they count as a crowd."""
MAX_LINKED = 256
_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")
_OF_OTHERS = re.compile(
    rf"^/(proc|sys|dev|run)/|/({re.escape(PREFIX)}[^/]*|{re.escape(SET_ASIDE)}|distroml-launcher-[^/]*|__pycache__|torchinductor_[^/]*"
    r"|\.cache|\.git|\.triton|wandb|mlruns|\.aim|\.neptune)(/|$)|\.(lock|pid)$"
)
"""Caches, and the stores of trackers, which have their own idea of a run."""
_WEIGHTS = re.compile(r"\.(pt|pth|ckpt|safetensors|distcp|bin|tar|pkl|npy|npz|h5)$")
_NOTES = re.compile(r"\.(txt|json|ya?ml)$|(^|[_.-])(latest|last|best)([_.-]|$)")


class Outputs:
    """The rule for the paths of a script in the working directory ``folder``, apart from the ``private`` ones."""

    def __init__(self, folder: str, private: list[str]) -> None:
        self._folder = os.path.join(folder, "")
        self._private = tuple(os.path.join(path, "") for path in private)
        temporary = os.path.realpath(os.environ.get("TMPDIR") or "/tmp")
        self._temporary = re.compile(rf"{re.escape(temporary)}/(tmp|pymp-|torchelastic_)")
        self._linked: set[str] = set()
        """The real paths outside of the folder to which links in it lead."""

    def includes(self, path: str) -> bool:
        """Return whether the real path ``path`` may be an output, without any I/O."""
        if self.is_inside(path):
            is_private = any(map(self.is_inside, filter(path.startswith, self._private)))
            path_inside = path[len(self._folder) - 1 :]
            is_foreign = is_private or _OF_OTHERS.search("." + path_inside)
        else:
            is_setting = path.startswith(os.path.expanduser("~/."))
            is_scratch = path.startswith(self._private) or self._temporary.match(path)
            is_foreign = is_setting or is_scratch or _OF_OTHERS.search(path)
        return not (is_foreign or callers.is_in_environment(path))

    def is_inside(self, path: str) -> bool:
        return path.startswith(self._folder)

    def note_link(self, given: str, real: str) -> None:
        """Note that the script has reached ``real`` by the absolute path ``given``, which may be in the folder."""
        is_linked = not self.is_inside(real) and self.is_inside(os.path.normpath(given))
        if is_linked and len(self._linked) < MAX_LINKED:
            self._linked.add(real)

    def is_reached_from_inside(self, path: str) -> bool:
        return self.is_inside(path) or any(is_within(path, top) for top in self._linked.copy())

    def may_be_log(self, path: str) -> bool:
        """Return whether a file that the steps keep writing is a log. Outside of the folder, its name must say so."""
        return self.includes(path) and (
            self.is_reached_from_inside(path) or is_named_like_a_log(path)
        )


class Crowds:
    """Finds the folders into which a process writes many files that are no saves, such as samples. Those are left alone.

    A crowd includes the folders that differ from its own only in their numbers, since each evaluation may make a new one.
    """

    def __init__(self) -> None:
        self._crowds: set[tuple[str, str]] = set()
        self._written: dict[tuple[str, str], tuple[int | None, set[str]]] = {}

    def includes(self, given: str) -> bool:
        """Return whether an absolute path, as the script has written it, is in a crowd. It costs no I/O."""
        folder, _, name = given.rpartition("/")
        is_alike = (folder.translate(_WITHOUT_DIGITS), name.rpartition(".")[2]) in self._crowds
        return is_alike and not names.suggests_state(name)

    def add(self, given: str, step: int | None) -> bool:
        """Count a file that is not named like a save, and return whether it has made its kind a crowd.

        Args:
            step: the present step, if only the files of one step count together.
        """
        folder, _, name = given.rpartition("/")
        kind = folder, name.rpartition(".")[2]
        counted, written = self._written.get(kind, (step, set()))
        self._written[kind] = step, (written := written if counted == step else set())
        written.add(name)
        crowd = folder.translate(_WITHOUT_DIGITS), kind[1]
        if len(written) > MAX_FOLLOWED_ALIKE:
            self._crowds.add(crowd)
        return crowd in self._crowds

    def begin_interval(self) -> None:
        self._written.clear()


def is_named_like_a_log(path: str) -> bool:
    return bool(names.is_log(path)) or path.endswith((".txt", ".json"))


def is_flag(path: str, status: os.stat_result, *, is_new: bool) -> bool:
    """Return whether a file is a flag. A tiny note is one only if it ``is_new``, since writing it again does no harm then."""
    if not stat.S_ISREG(status.st_mode) or status.st_size > MAX_FLAG_BYTES:
        return False
    name = os.path.basename(path)
    is_note = names.is_log(name) or _NOTES.search(name) or names.checkpoint_of(path)
    return not _WEIGHTS.search(name) and (is_new or not is_note)


def is_half_written(path: str) -> bool:
    """Return whether a file's format shows that its writer was interrupted."""
    try:
        if not stat.S_ISREG((status := os.lstat(path)).st_mode) or names.is_log(path):
            return False
        if not status.st_size:
            return _WEIGHTS.search(path) is not None
        with open(path, "rb", 0) as file:
            return formats.is_complete(path, file.fileno(), status.st_size) is False
    except OSError:
        return False


def may_hold_state(path: str, name: str, size: int) -> bool:
    """Return whether a file may be a part without which a save is not whole. ``name`` is its path in the working directory."""
    if names.suggests_state(name):
        return not names.is_log(name)
    is_candidate = size > 0 and may_be_data(name)
    return is_candidate and (size >= LARGE_BYTES or is_binary_state(path))


def name_of(path: str, folder: str) -> str:
    """Return the part of a real path that may say what the file is, given the working directory."""
    return SaveFiles(folder, folder).name_of(path)
