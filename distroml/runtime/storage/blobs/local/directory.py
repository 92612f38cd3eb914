"""One node's blobs: a directory of files named by their BLAKE3 hash.

All operations block, and several processes may use the directory concurrently. A blob gets its name only after its
contents are durable. Readers verify a blob and delete it if it is damaged, so that it is fetched again. A process that
will rely on a blob *claims* it by updating its modification time; the collector deletes only blobs that were not
claimed since its scan.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import logging
import os
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from blake3 import blake3

from distroml.common.files import sync_directory
from distroml.common.host import open_files
from distroml.errors import InvalidTree, StoreError
from distroml.model import trees
from distroml.runtime.storage.stores.file import TEMPORARY_PREFIX

CHUNK_BYTES = 1024 * 1024
MAX_OPEN_FILES = 256
"""Maximum number of small blobs that are written and then fsynced as one batch."""
OPEN_FILES_PARTS = 32
"""Divisor of the process's open-file limit that bounds the size of such a batch."""
SYNC_THREADS = 16
"""Number of concurrent fsync calls; a file system can complete all of them with one disk flush."""
CACHED_TREES, CACHED_TREE_BYTES = 8, 1024 * 1024

_log = logging.getLogger(__name__)
_decode_cached = functools.lru_cache(CACHED_TREES)(trees.decode)


class MissingBlob(StoreError):
    """A blob is not on this node, or was damaged and has been removed; another node may have it."""


class NewBlob:
    """A blob being written to a temporary file. Closing it discards the data unless it was published."""

    def __init__(self, directory: Path) -> None:
        self.path = _temporary_in(directory)
        self.size_bytes = 0
        self._digest = blake3()
        self._file = self.path.open("xb")

    @property
    def name(self) -> str:
        return self._digest.hexdigest()

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self._file.flush()
        # Start writeback now, so ``sync`` has little left to wait for.
        with contextlib.suppress(AttributeError, OSError):
            os.posix_fadvise(self._file.fileno(), self.size_bytes, 0, os.POSIX_FADV_DONTNEED)
        self._digest.update(data)
        self.size_bytes += len(data)

    def sync(self) -> None:
        os.fsync(self._file.fileno())

    def close(self) -> None:
        self.path.unlink(missing_ok=True)
        self._file.close()


class BlobDirectory:
    """A directory of content-addressed blobs.

    Methods raise ``OSError`` if the disk fails. Verified reads raise ``MissingBlob`` if a blob is absent or damaged.
    """

    def __init__(self, root: str | Path) -> None:
        self.root = Path(root)

    def path(self, name: str) -> Path:
        return Path(self._place(name))

    def has(self, name: str) -> bool:
        return self.size(name) is not None

    def size(self, name: str) -> int | None:
        """Return a blob's size, or None if it is missing."""
        try:
            return os.stat(self._place(name)).st_size
        except FileNotFoundError:
            return None

    def missing(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return the blobs in ``sizes`` that are absent or have a different size. No contents are read."""
        return {name: size for name, size in sizes.items() if self.size(name) != size}

    def claim(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Protect blobs from garbage collection for a grace period, and return those that are missing."""
        with self._locked(fcntl.LOCK_SH):
            missing, now_ns = self.missing(sizes), time.time_ns()
            for name in sizes.keys() - missing.keys():
                try:
                    os.utime(self._place(name), ns=(now_ns, now_ns))
                except FileNotFoundError:  # a reader has just found it damaged
                    missing[name] = sizes[name]
        return missing

    # --- writing ---

    def put_bytes(self, data: bytes) -> str:
        """Store ``data`` as a blob and return its name."""
        name = trees.name_of(data)
        if self.claim({name: len(data)}) or not self.verify(name):
            self.put_many([data])
        return name

    def put_many(self, contents: Sequence[bytes]) -> list[str]:
        """Store each of ``contents`` as a blob, with batched fsyncs, and return their names."""
        names = []
        at_once = max(1, min(MAX_OPEN_FILES, open_files.limit() // OPEN_FILES_PARTS))
        for begin in range(0, len(contents), at_once):
            with ExitStack() as stack:
                written = []
                for data in contents[begin : begin + at_once]:
                    written.append(stack.enter_context(contextlib.closing(self.new())))
                    written[-1].write(data)
                self.publish(*written)
                names += [blob.name for blob in written]
        return names

    def put_file(self, path: str | Path) -> tuple[str, int]:
        """Store a copy of a file. Returns the name and size of what was read, even if the file
        changes meanwhile."""
        with Path(path).open("rb") as file, contextlib.closing(self.new()) as blob:
            while chunk := file.read(CHUNK_BYTES):
                blob.write(chunk)
            self.publish(blob)
            return blob.name, blob.size_bytes

    def put_tree(self, tree: trees.Tree) -> str:
        """Store a tree (a list of files with their hashes) as a blob, and return its name.

        Raises:
            InvalidTree: the tree is invalid or too large.
        """
        data = trees.encode(trees.check(tree))
        if len(data) > trees.MAX_TREE_BYTES:
            raise InvalidTree(
                f"The list of files has more than {trees.MAX_TREE_BYTES:,} bytes; leave some out."
            )
        return self.put_bytes(data)

    def new(self) -> NewBlob:
        self._make_root()
        return NewBlob(self.root)

    def publish(self, *blobs: NewBlob) -> None:
        """Fsync new blobs and rename them to their hashes, replacing existing files that may be damaged."""
        if len(blobs) == 1:
            blobs[0].sync()
        else:
            with ThreadPoolExecutor(SYNC_THREADS, "blobs-sync") as threads:
                list(threads.map(NewBlob.sync, blobs))
        with self._locked(fcntl.LOCK_SH):
            for blob in blobs:
                blob.path.replace(self._place(blob.name))

    def sync(self) -> None:
        """Fsync the directory, making the names of all published blobs durable."""
        sync_directory(self.root)

    # --- reading ---

    def chunks(self, name: str) -> Iterator[bytes]:
        """Yield a blob's contents in chunks. The last chunk is yielded only if the hash matches."""
        try:
            file = self.path(name).open("rb")
        except FileNotFoundError:
            raise MissingBlob(f"Blob {name} is not in {self.root}.") from None
        with file:
            chunk = file.read(CHUNK_BYTES)
            digest = blake3(chunk)
            while following := file.read(CHUNK_BYTES):
                yield chunk
                digest.update(chunk := following)
            if digest.hexdigest() != name:
                self._drop(name, os.fstat(file.fileno()))
                raise MissingBlob(f"Blob {name} in {self.root} was damaged.")
        yield chunk

    def verify(self, name: str) -> bool:
        """Read a whole blob and return whether it exists and is intact. A damaged blob is deleted."""
        try:
            for _ in self.chunks(name):
                pass
        except MissingBlob:
            return False
        return True

    def read_tree(self, name: str) -> trees.Tree:
        """Read, verify and parse a tree. Raises ``InvalidTree`` if the blob is not a tree."""
        if (self.size(name) or 0) > trees.MAX_TREE_BYTES and self.verify(name):
            raise InvalidTree(f"Blob {name} is too large to be a list of files.")
        return decode_tree(b"".join(self.chunks(name)))

    def read_part(self, name: str, offset: int, length: int) -> bytes | None:
        """Return an unverified byte range of a blob, or None if the blob is missing."""
        try:
            with self.path(name).open("rb") as file:
                file.seek(offset)
                return file.read(length)
        except FileNotFoundError:
            return None

    def copy_to(self, name: str, path: str | Path) -> None:
        """Atomically replace ``path`` with a verified copy of a blob. On failure, ``path`` is unchanged."""
        temporary = _temporary_in(Path(path).parent)
        try:
            with temporary.open("xb") as file:
                file.writelines(self.chunks(name))
            temporary.replace(path)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise

    # --- removing ---

    def listing(self) -> dict[str, int]:
        """Return the time of the last write or claim of each blob and temporary file, in nanoseconds."""
        mtimes = {}
        with contextlib.suppress(FileNotFoundError), os.scandir(self.root) as entries:
            for entry in entries:
                if trees.is_name(entry.name) or entry.name.startswith(TEMPORARY_PREFIX):
                    with contextlib.suppress(FileNotFoundError):
                        mtimes[entry.name] = entry.stat().st_mtime_ns
        return mtimes

    def remove_unclaimed(self, listed: Iterable[tuple[str, int]]) -> int:
        """Delete the given ``listing`` entries unless they were written or claimed since; return the count.

        An entry is also skipped if another process holds the directory's lock.
        """
        removed = 0
        for name, claimed_ns in listed:
            # Do not wait for the lock, because the worker that holds it may be suspended.
            with (
                contextlib.suppress(FileNotFoundError, BlockingIOError),
                self._locked(fcntl.LOCK_EX | fcntl.LOCK_NB),
            ):
                if (self.root / name).stat().st_mtime_ns == claimed_ns:
                    (self.root / name).unlink()
                    removed += 1
        return removed

    def _drop(self, name: str, damaged: os.stat_result) -> None:
        _log.error("blobs: %s is damaged and is dropped", self.path(name))
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(self.path(name).stat(), damaged):  # else it was replaced already
                self.path(name).unlink()

    def _place(self, name: str) -> str:
        """Return a blob's path as a string, because creating a ``Path`` is slower than a stat call."""
        if not trees.is_name(name):
            raise InvalidTree(f"{name[:100]!r} is not the name of a blob.")
        return f"{self.root}/{name}"

    def _make_root(self) -> None:
        if not self.root.is_dir():
            self.root.mkdir(parents=True, exist_ok=True)
            sync_directory(self.root.parent)

    @contextmanager
    def _locked(self, how: int) -> Iterator[None]:
        self._make_root()
        descriptor = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, how)
            yield
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child forked meanwhile would keep holding it
            os.close(descriptor)


def decode_tree(data: bytes) -> trees.Tree:
    """Parse a tree, caching small ones because parsing is slow and the same few are read repeatedly."""
    return _decode_cached(data) if len(data) <= CACHED_TREE_BYTES else trees.decode(data)


def _temporary_in(directory: Path) -> Path:
    return directory / f"{TEMPORARY_PREFIX}{secrets.token_hex(12)}"
