"""Local copies of the files in a working directory's recent snapshots, for rollback.

Most copies are superseded before they are committed, so they are private to the run and not fsynced. They are
hard-linked into the node's blobs only when about to be committed.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Collection, Mapping
from pathlib import Path

from blake3 import blake3

from distroml.model.trees import Entry
from distroml.runtime.storage.blobs.local.directory import CHUNK_BYTES, BlobDirectory
from distroml.runtime.workspace.workdir.detection.leases import LeasedFile
from distroml.runtime.workspace.workdir.detection.scanning import Stamp

RESERVE_BYTES = 64 * 1024**2
"""Disk space that a copy must leave free, in addition to room for the script's next save of that file."""


class Versions:
    """A run's private, content-addressed store of file copies. Methods raise ``OSError`` if the disk fails."""

    def __init__(self, directory: Path, blobs: BlobDirectory) -> None:
        self._own, self.blobs = BlobDirectory(directory), blobs
        self.expects_saves = True
        """False once the scripts have succeeded, so that no space is kept free for another save."""

    def add(self, path: str, file: LeasedFile, stamp: Stamp) -> Entry:
        """Copy a file into the store, up to the size in ``stamp``, and return its tree entry."""
        if file.link:
            file.link.encode()  # raises if the target is not UTF-8, which a tree cannot store
            return Entry(path=path, link=file.portable_link(path), modified_ns=stamp.modified_ns)
        needed_bytes = RESERVE_BYTES + (2 if self.expects_saves else 1) * stamp.size_bytes
        if shutil.disk_usage(self._own.root).free < needed_bytes:
            raise OSError(
                errno.ENOSPC, f"the disk has no space for a copy of its {stamp.size_bytes:,} bytes"
            )
        following, digest, at = self._own.root / "next", blake3(), 0
        try:
            with following.open("wb") as copy:
                while chunk := os.pread(
                    file.descriptor, min(CHUNK_BYTES, stamp.size_bytes - at), at
                ):
                    digest.update(chunk)
                    at += copy.write(chunk)
            if not self._own.has(digest.hexdigest()):
                following.replace(self._own.path(digest.hexdigest()))
        finally:
            following.unlink(missing_ok=True)
        executable = bool(stamp.mode & stat.S_IXUSR)
        return Entry(
            path=path,
            blob=digest.hexdigest(),
            size_bytes=at,
            executable=executable,
            modified_ns=stamp.modified_ns,
        )

    def holder_of(self, entry: Entry) -> BlobDirectory:
        """Return the blob directory to read an entry from: the run's own if it has the blob, else the node's."""
        return self._own if entry.blob and self._own.has(entry.blob) else self.blobs

    def hand_over(self, sizes: Mapping[str, int], *, verify: bool) -> set[str]:
        """Add the copies named in ``sizes`` durably to the node's blobs; return those that are missing."""
        missing = set()
        for name in self.blobs.claim(sizes):
            path = self._own.path(name)
            if not (self._own.verify(name) if verify else self._own.has(name)):
                missing.add(name)
            elif verify or not self._link(path):
                # A second fsync would not report the first one's failure.
                self.blobs.put_file(path)
        return missing

    def retain(self, names: Collection[str]) -> None:
        """Delete all copies except those in ``names``."""
        for path in self._own.root.iterdir():
            if path.name not in names:
                path.unlink(missing_ok=True)

    def _link(self, path: Path) -> bool:
        try:
            with path.open("rb") as file:
                os.fsync(file.fileno())
            os.utime(path)
            self.blobs.path(path.name).hardlink_to(path)
        except OSError:
            return False
        return True
