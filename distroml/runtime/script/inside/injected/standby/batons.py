"""Frees the lock files of torch's extension builder that a rehearsal held when it was killed.

Unlike ``flock``, such a file outlives its process, and every later start would wait for it for ever.
"""

from __future__ import annotations

import contextlib
import json
import os

from .. import callers
from ..imports import wrap

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_NOTE = "baton-"


def watch(directory: str, module: Any) -> None:
    """Keep a note in the program directory for as long as this process holds a ``FileBaton``."""

    def note_of(baton: Any) -> str:
        return os.path.join(directory, f"{_NOTE}{os.getpid()}-{id(baton)}")

    def try_acquire(original: Callable[[Any], Any], baton: Any) -> Any:
        is_acquired = original(baton)
        with callers.Unseen(), contextlib.suppress(OSError, AttributeError, TypeError):
            if is_acquired:  # the sandbox may have diverted the path
                held = os.readlink(f"/proc/self/fd/{baton.fd}"), os.fstat(baton.fd).st_ino
                with open(note_of(baton), "w") as file:
                    json.dump(held, file)
        return is_acquired

    def release(original: Callable[[Any], Any], baton: Any) -> Any:
        with callers.Unseen(), contextlib.suppress(OSError):
            os.unlink(note_of(baton))
        return original(baton)

    kind = getattr(module, "FileBaton", None)
    wrap(kind, "try_acquire", try_acquire)
    wrap(kind, "release", release)


def free(directory: str, real_path: Callable[[str], os.PathLike[str]]) -> None:
    """Remove the noted lock files, once the processes of a program directory are gone."""
    with contextlib.suppress(OSError):
        for name in os.listdir(directory):
            if name.startswith(_NOTE):
                with contextlib.suppress(OSError, ValueError):
                    with open(os.path.join(directory, name)) as file:
                        path, inode = json.load(file)
                    if os.stat(real_path(path)).st_ino == inode:
                        os.unlink(real_path(path))
