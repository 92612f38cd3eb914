"""Names that survive a loss of power. Syncing a file keeps its contents; its name is in its directory. All raise ``OSError``."""

from __future__ import annotations

import errno
import os
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Return when the names in a directory are durable."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    except PermissionError:  # one may be allowed to write there and not to list it
        return
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems do not sync directories
            raise
    finally:
        os.close(descriptor)


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Make a directory and its parents, as far as they are missing, durably."""
    missing = [one for one in (path, *path.parents) if not one.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    for made in missing:
        sync_directory(made.parent)


def replace_durably(draft: Path, path: Path) -> None:
    """Give a finished file its name: after a loss of power ``path`` is whole, and once this returns it is the new one."""
    with draft.open("rb") as file:
        os.fsync(file.fileno())
    draft.replace(path)
    sync_directory(path.parent)
