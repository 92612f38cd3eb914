"""The paths that a process in the sandbox may really change: DistroML's own files, caches, and fresh temporary files."""

from __future__ import annotations

import functools
import os
import re

from ... import callers, line

SHARED_MEMORY = "/dev/shm"
_HARMLESS = re.compile(
    r"/dev/(null|zero|stdout|stderr|fd/\d+)$|/proc/(thread-)?self/(fd/\d+|\w+)$"
    r"|.*/pymp-[^/]+(/|$)|/dev/shm/psm_\w+$"  # what multiprocessing names at random
)
_CACHES = re.compile(r"/(__pycache__|torchinductor_[^/]*|\.triton|torch_extensions)(/|$)")
_CACHE_VARIABLES = (
    *("TORCHINDUCTOR_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "TRITON_CACHE_DIR"),
    "PYTHONPYCACHEPREFIX",
)
_HUB_VARIABLES = ("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE")
_TEMPORARY_VARIABLES = ("TMPDIR", "TEMP", "TMP")


class Places:
    """The rules for a script with the program directory ``directory``. All paths are absolute and without links."""

    def __init__(self, directory: str) -> None:
        self._began_in = current_folder()
        own = [directory, os.path.join(directory, os.path.dirname(line.LOCK))]
        own += filter(None, [os.environ.get(line.LAUNCHER)])
        self._own, self._program = self._apart([*map(_real, own)]), _real(directory)

    def is_in_program(self, path: str) -> bool:
        return path.startswith(self._program)

    def is_own(self, path: str) -> bool:
        """Return whether a path is one of DistroML's."""
        is_arena = path.startswith(SHARED_MEMORY + os.sep) and callers.is_runtime()
        return is_arena or (path + os.sep).startswith(self._own)

    def is_cache(self, path: str) -> bool:
        """Return whether a path is in a cache of compiled code, or is a lock in a cache of Hugging Face."""
        if _CACHES.search(path) or (path + os.sep).startswith(self._named_by(_CACHE_VARIABLES)):
            return True
        return path.endswith(".lock") and (
            "/huggingface/" in path or path.startswith(self._named_by(_HUB_VARIABLES))
        )

    def is_lasting(self, path: str) -> bool:
        """Return whether a path may be changed, whoever has made it."""
        return bool(_HARMLESS.match(path)) or self.is_own(path) or self.is_cache(path)

    def is_temporary(self, path: str) -> bool:
        """Return whether a path lies directly in a folder for temporary files."""
        folders = ("/tmp/", "/var/tmp/", SHARED_MEMORY + os.sep)
        return os.path.join(os.path.dirname(path), "") in (
            *folders,
            *self._named_by(_TEMPORARY_VARIABLES, is_apart=False),
        )

    def _named_by(self, variables: tuple[str, ...], *, is_apart: bool = True) -> tuple[str, ...]:
        values = filter(None, map(os.environ.get, variables))
        folders = [_real(os.path.join(self._began_in, value)) for value in values]
        return self._apart(folders) if is_apart else tuple(folders)

    def _apart(self, folders: list[str]) -> tuple[str, ...]:
        """Leave out the folders that hold the script's own, where its outputs are."""
        return tuple(top for top in folders if not (self._began_in + os.sep).startswith(top))


def current_folder() -> str:
    """Return the real current directory, with a remark if it has been removed."""
    with callers.Unseen():
        return os.readlink("/proc/self/cwd")


@functools.lru_cache(64)
def _real(folder: str) -> str:
    with callers.Unseen():
        return os.path.join(os.path.realpath(folder), "")
