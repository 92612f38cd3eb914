"""Exports a removed job's files as plain hard links, which stay readable after its record is dropped."""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from distroml.common.files import sync_directory
from distroml.model import Job, KeptFolder
from distroml.model.trees import Entry, Tree
from distroml.runtime.storage.blobs.local.directory import BlobDirectory, MissingBlob


def export_folder(blobs: BlobDirectory, job: Job) -> None:
    """Export a job's stored working directory as plain files, skipping trees that are incomplete here.

    Each node's part goes to ``<job>/<run>/files/<node>`` beside the blob directory, and displaced files go to
    ``<job>/<run>/set-aside``. Blocking and idempotent.

    Raises:
        OSError: the disk failed.
    """
    folder, run = job.folder or KeptFolder(), Path(job.job_id, job.run_id)
    places = [(part.tree, run / "files" / part.node) for part in folder.parts]
    for name, place in places + [
        (displaced.tree, run / "set-aside") for displaced in folder.set_aside
    ]:
        with contextlib.suppress(MissingBlob):
            tree = blobs.read_tree(name)
            if not blobs.missing(tree.blobs):
                _export_tree(blobs, tree, place)


def remove_export(blobs: BlobDirectory, job: Job) -> None:
    """Delete the files that ``export_folder`` created. Blocking and idempotent."""
    for name in ("files", "set-aside"):
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(blobs.root.parent / job.job_id / job.run_id / name)


def _export_tree(blobs: BlobDirectory, tree: Tree, place: Path) -> None:
    store = blobs.root.parent
    directories = {above for entry in tree.entries for above in (place / entry.path).parents}
    # Displaced trees share one destination, and a symlink from an earlier tree may point anywhere on this host.
    for directory in sorted(folder for folder in directories if place in folder.parents):
        if (store / directory).is_symlink():
            (store / directory).unlink()
    for entry in tree.entries:
        if not os.path.lexists(path := store / place / entry.path):
            _export_entry(blobs, entry, path)
    for directory in directories:
        sync_directory(store / directory)


def _export_entry(blobs: BlobDirectory, entry: Entry, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if entry.link:
        path.symlink_to(entry.link)
    elif not entry.blob:
        path.mkdir()
    else:
        try:
            path.hardlink_to(blobs.path(entry.blob))
        except OSError:  # some file systems have no hard links
            blobs.copy_to(entry.blob, path)
            with path.open("rb") as file:
                os.fsync(file.fileno())
