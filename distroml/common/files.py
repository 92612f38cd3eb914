"""Atomic replacement of files, and names that survive a loss of power. All raise ``OSError``.

Syncing a file keeps its contents; its name is in its directory.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
from collections.abc import Iterator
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


@contextlib.contextmanager
def replacing(path: Path, draft: Path) -> Iterator[Path]:
    """The block writes ``draft``, which then replaces ``path`` atomically. On failure the draft is removed. Syncs nothing.

    The caller names the draft, since whatever lists the directory or cleans up after a crash must recognize it.
    """
    try:
        yield draft
        draft.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            draft.unlink()
        raise


def replace_durably(draft: Path, path: Path) -> None:
    """Give a finished file its name: after a loss of power ``path`` is complete, and once this returns it is the new one."""
    with draft.open("rb") as file:
        os.fsync(file.fileno())
    draft.replace(path)
    sync_directory(path.parent)


def write_durably(path: Path, data: bytes, *, mode: int, overwrite: bool) -> None:
    """Write a file atomically and durably. It has ``mode`` from the start, so a secret is never exposed.

    Raises:
        FileExistsError: ``path`` exists, and ``overwrite`` is false.
    """
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        if overwrite:
            draft.replace(path)
        else:
            os.link(draft, path)  # unlike a rename this fails if the file exists
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(path.parent)
