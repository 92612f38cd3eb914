"""Measures a directory's files, and copies them into the node's blobs. Functions block and never follow symlinks."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from itertools import islice

from blake3 import blake3
from msgspec import Struct

from distroml.common.host.isolation.sandbox_plan import User
from distroml.common.host.isolation.user_directory import UserDirectory
from distroml.errors import StoreError
from distroml.model.nodes.loose_files import Directory
from distroml.model.trees import MAX_ENTRIES, Entry, tree_of
from distroml.runtime.storage.blobs.local.directory import CHUNK_BYTES, BlobDirectory
from distroml.runtime.workspace.loose.places import LooseDirectory
from distroml.runtime.workspace.workdir.layout import Check

MAX_MEASURED = 1_000_000
"""Maximum number of files counted per directory; far more than can be copied."""


class Measured(Struct, frozen=True):
    """A directory of loose files, with the id and the summary that the log records for it."""

    loose_id: str
    place: LooseDirectory
    directory: Directory


def measure(node: str, place: LooseDirectory) -> Measured | None:
    """Count a directory's loose files and derive the id of their record. Returns None if there are none."""
    file_count = size_bytes = fingerprint = 0
    is_empty = True
    for path, status in islice(_walk(place), MAX_MEASURED):
        if isinstance(status, OSError):
            is_empty = False  # an unreadable path may hold results
            continue
        if stat.S_ISREG(status.st_mode):
            is_empty, file_count, size_bytes = False, file_count + 1, size_bytes + status.st_size
        # Files outside of runs never change, but may be hard links to blobs, whose times do.
        modified_ns = status.st_mtime_ns if place.names else 0
        fingerprint ^= _hash(path, status.st_size, modified_ns)
    if is_empty:
        return None
    directory = Directory(
        path=os.fsencode(place.root).decode(errors="replace"),
        kind=place.kind,
        job_id=place.job_id,
        file_count=file_count,
        size_bytes=size_bytes,
    )
    return Measured(f"loose-{_hash(node, directory.path, fingerprint):016x}", place, directory)


def copy_to_blobs(measured: Measured, blobs: BlobDirectory, check: Check) -> str:
    """Store a directory's loose files and symlinks as a tree of blobs, and return the tree's name.

    Raises:
        DistroMLError: the files do not fit in a tree, or some copies were garbage-collected meanwhile.
        OSError: a file cannot be read, or the disk is full.
    """
    if measured.directory.file_count > MAX_ENTRIES:
        raise StoreError(f"there are more than {MAX_ENTRIES:,} files")
    root = measured.place.root
    # The node may be root, and must read nothing for a job that the job could not read itself.
    owner = root.lstat()
    source = UserDirectory(root, User(name="", uid=owner.st_uid, gid=owner.st_gid))
    entries = []
    for path, status in islice(_walk(measured.place), MAX_ENTRIES + 1):
        if isinstance(status, OSError):
            raise status
        if stat.S_ISREG(status.st_mode):
            entries.append(_copy_file(source, path, status, blobs, check))
        elif source.stat(path):
            entries.append(Entry(path=path, link=os.readlink(root / path)))
    tree = tree_of(entries)
    if blobs.claim(tree.blobs):
        raise StoreError("the copy took so long that a part of it was collected as garbage")
    return blobs.put_tree(tree)


def _copy_file(
    source: UserDirectory, path: str, status: os.stat_result, blobs: BlobDirectory, check: Check
) -> Entry:
    with source.open(path) as file, contextlib.closing(blobs.new()) as blob:
        while chunk := file.read(min(CHUNK_BYTES, status.st_size - blob.size_bytes)):
            check()
            blob.write(chunk)
        blobs.publish(blob)
    return Entry(
        path=path,
        blob=blob.name,
        size_bytes=blob.size_bytes,
        executable=bool(status.st_mode & stat.S_IXUSR),
        modified_ns=status.st_mtime_ns,
    )


def _walk(place: LooseDirectory) -> Iterator[tuple[str, os.stat_result | OSError]]:
    """Yield each file and link by its relative path, and an error for whatever cannot be examined."""
    pending = [""] if place.names is None else list(place.names)
    while pending:
        path = pending.pop()
        try:
            status = os.lstat(whole := f"{place.root}/{path}")
            if stat.S_ISDIR(status.st_mode):
                pending += (f"{path}/{name}".lstrip("/") for name in os.listdir(whole))
            elif stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
                yield path, status
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            yield path, error


def _hash(*parts: str | int) -> int:
    return int.from_bytes(blake3(ascii(parts).encode()).digest(8))
