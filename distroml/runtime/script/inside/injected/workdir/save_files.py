"""Recognition of the files that belong to a save, by their names and first bytes."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import stat

from .. import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MAX_CHECKPOINT_FILES = 10_000
LARGE_BYTES = 64 * 1024
"""The size from which a file of an unknown format may hold a model, and not only a note about one."""
_BINARY_STATE = re.compile(rb'PK\x03\x04|\x80[\x02-\x05]|\x93NUMPY|\x89HDF|.{4}\0{4}\{"', re.DOTALL)
"""The beginnings of torch's and NumPy's archives, of pickles, of arrays, and of HDF5 and safetensors files."""
_NEVER = re.compile(r"^/(proc|sys)/|/(__pycache__|torchinductor_[^/]*|\.triton)/|\.te?mp$")
_PARTS_OUTSIDE = 3
"""How many parts of a path outside of the working directory may name it as a save."""

names = callers.load_alone("workspace", "workdir", "detection", "names.py")
formats = callers.load_alone("workspace", "workdir", "detection", "formats.py")
open_for_writing = callers.load_alone("workspace", "external", "open_files.py").open_for_writing
SET_ASIDE: str = names.SET_ASIDE


class SaveFiles:
    """The rules for a script in the working directory ``folder``. All paths are absolute."""

    def __init__(self, folder: str, private: str) -> None:
        self._folder, self._private = os.path.join(folder, ""), os.path.join(private, "")

    def shown(self, path: str) -> str:
        return path[len(self._folder) :] if path.startswith(self._folder) else path

    def may_be_save(self, path: str) -> bool:
        """Return whether a file is no code, log or cache, without any I/O."""
        if path.startswith(self._private) or callers.is_in_environment(path) or _NEVER.search(path):
            return False
        name = self._name(path)
        if names.is_program(name) or names.is_log(name):
            return False
        return bool(names.may_be_save(name) or names.checkpoint_of(name))

    def is_named_like_one(self, path: str) -> bool:
        return bool(names.suggests_state(self._name(path)))

    def checkpoint_of(self, path: str) -> str:
        """Return the directory that holds one checkpoint, of which ``path`` is a part, or else ``path`` itself."""
        name, parent = self._name(path), os.path.dirname(path)
        if numbered := names.checkpoint_of(name):
            return path[: -len(name)] + str(numbered.path)
        is_distributed = os.path.exists(os.path.join(parent, ".metadata"))
        return parent if is_distributed and parent + os.sep != self._folder else path

    def files_in(self, top: str) -> list[str]:
        """Return the files at or below ``top`` that may belong to a save."""
        paths = (os.path.join(parent, name) for parent, _, files in os.walk(top) for name in files)
        found = itertools.islice(paths, MAX_CHECKPOINT_FILES) if os.path.isdir(top) else [top]
        return list(filter(self.may_be_save, found))

    def _name(self, path: str) -> str:
        if path.startswith(self._folder):
            return self.shown(path)
        return os.sep.join(path.split(os.sep)[-_PARTS_OUTSIDE:])


def status_of(path: str) -> os.stat_result | None:
    """Return the status of a regular file that is not empty, or None."""
    with contextlib.suppress(OSError):
        status = os.lstat(path)
        return status if stat.S_ISREG(status.st_mode) and status.st_size else None
    return None


def is_binary_state(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb", 0) as file:
        return _BINARY_STATE.match(file.read(16)) is not None
    return False


def is_truncated(path: str, status: os.stat_result) -> bool:
    """Return whether an archive or a safetensors file shows that its save was interrupted."""
    with contextlib.suppress(OSError), open(path, "rb", 0) as file:
        is_whole = formats.is_complete(path, file.fileno(), status.st_size)
        return is_whole is False and is_binary_state(path)
    return False


def absolute(given: Any, directory: int | None = None) -> str:
    """Return the absolute path that the script has named, or "" for a descriptor or a buffer."""
    try:
        path = os.fsdecode(given)
        if directory is not None and directory >= 0:
            path = os.path.join(os.readlink(f"/proc/self/fd/{directory}"), path)
        return "" if "\0" in path else os.path.join(os.getcwd() if path[:1] != os.sep else "", path)
    except (TypeError, OSError):
        return ""


def unfollowed(path: str) -> str:
    """Resolve all links in a path but the last part, as a removal does."""
    parent, name = os.path.split(path.rstrip(os.sep))
    return path and os.path.normpath(os.path.join(os.path.realpath(parent), name))
