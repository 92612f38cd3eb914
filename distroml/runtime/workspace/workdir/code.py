"""Unpacks a job's submitted code from blobs into files on this node."""

from __future__ import annotations

import hashlib
import os
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from blake3 import blake3

from distroml.model.trees import Entry, parents_of
from distroml.runtime.control.messages import NeedCode, WorkerPlan
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.storage.blobs.local.directory import BlobDirectory, MissingBlob
from distroml.runtime.workspace.workdir.layout import Check, RunDirectory, locked, remove
from distroml.runtime.workspace.workdir.merge import Entries, by_path

MAX_FETCHES = 8
"""Maximum number of fetches per blob. Damage is detected only on read, so many blobs may fail in turn."""

_T = TypeVar("_T")


def unpack_code(plan: WorkerPlan, link: ControlLink, check: Check) -> Path:
    """Unpack the job's submitted files, undoing any changes by earlier workers, and return their directory.

    Raises:
        StoreError: this node cannot get them.
        OSError: the files cannot be written.
    """
    run, blobs = RunDirectory(Path(plan.run_dir)), BlobDirectory(plan.blob_dir)

    def unpack() -> None:
        for entry in shipped(plan, link, check).values():
            check()
            if not has_contents(run.code / entry.path, entry):
                place(entry, run.code, blobs)

    with locked(run.code.with_suffix(".lock"), check):
        run.code.mkdir(exist_ok=True)
        fetching(unpack, lambda: link.supply.files(NeedCode(), check))
    return run.code


def shipped(plan: WorkerPlan, link: ControlLink, check: Check) -> Entries:
    """Return the entries of the job's submitted code. Raises ``StoreError`` if they cannot be fetched."""
    name, blobs = plan.spec.code, BlobDirectory(plan.blob_dir)
    if name is None:
        return {}
    return by_path(
        fetching(lambda: blobs.read_tree(name), lambda: link.supply.files(NeedCode(), check))
    )


def fetching(read: Callable[[], _T], fetch: Callable[[], object]) -> _T:
    """Return the result of ``read``, calling ``fetch`` and retrying up to ``MAX_FETCHES`` times per missing blob."""
    fetches: Counter[str] = Counter()
    while True:
        try:
            return read()
        except MissingBlob as missing:
            fetches[str(missing)] += 1
            if fetches[str(missing)] > MAX_FETCHES:
                raise
        fetch()


def place(entry: Entry, root: Path, blobs: BlobDirectory) -> None:
    """Create an entry under ``root``, replacing whatever is in its way and never writing through a symlink."""
    for parent in reversed([root / ancestor for ancestor in parents_of(entry.path)]):
        _make_directory(parent)
    path = root / entry.path
    if entry.link:
        remove(path)
        path.symlink_to(entry.link)
    elif entry.blob:
        remove(path)
        try:
            with path.open("wb") as file:
                file.writelines(blobs.chunks(entry.blob))
        except MissingBlob:
            path.unlink()  # otherwise the next attempt would mistake it for a script's file
            raise
        if entry.executable:
            path.chmod(0o755)
    else:
        _make_directory(path)
    if entry.modified_ns:
        os.utime(path, ns=(time.time_ns(), entry.modified_ns), follow_symlinks=False)


def _make_directory(path: Path) -> None:
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        path.mkdir()


def has_contents(path: Path, entry: Entry) -> bool:
    try:
        if entry.link:
            return path.readlink() == Path(entry.link)
        matches = (
            path.lstat().st_size == entry.size_bytes
            and os.access(path, os.X_OK) == entry.executable
        )
        if not matches or path.is_symlink():
            return False
        with path.open("rb") as file:
            return hashlib.file_digest(file, blake3).hexdigest() == entry.blob  # type: ignore[type-var]
    except OSError:
        return False
