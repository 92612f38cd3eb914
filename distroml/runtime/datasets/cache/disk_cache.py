"""An on-disk chunk cache, with files named by hash or by a key of the same length: ``DIRECTORY/ab/cdef…``.

Each file is written under a temporary name, renamed, and verified on every read. So the cache needs neither fsync nor
file locks: whatever a killed process leaves is either valid or detected. Disk errors are never raised; the chunk just
stays uncached.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import os
import re
import secrets
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from distroml.common.files import replacing
from distroml.common.host.disk.space import spare_bytes
from distroml.runtime.datasets.cache.eviction import NOBODY, EvictionPolicy
from distroml.runtime.datasets.stores.direct import has_hash

ASIDE = ".tmp"
ABANDONED_S = 600.0
"""The age at which a temporary file is assumed to belong to a dead process."""
WARN_EVERY_S = 600.0

_FOLDER, _FILE = re.compile("[0-9a-f]{2}"), re.compile("[0-9a-f]{30}")
_log = logging.getLogger(__name__)

Found = tuple[float, bytes, int]
"""The last access time, hash and size of a chunk on disk."""
_FOUND = struct.Struct("d16sq")


class DiskCache:
    """A thread-safe, size-limited cache of chunks in a directory.

    All operations except ``in`` may block. A ``user`` argument identifies the reader, such as a job.
    """

    def __init__(self, directory: Path, budget_bytes: int) -> None:
        self.directory, self.budget_bytes = directory, budget_bytes
        self.counts = {"evicted": 0, "damaged": 0, "not_written": 0}
        self._lock = threading.Lock()
        self._ledger = EvictionPolicy()
        self._warned_s = -WARN_EVERY_S

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._ledger

    @property
    def size_bytes(self) -> int:
        return self._ledger.size_bytes

    def count(self) -> None:
        """Scan the directory and adopt the chunks that an earlier process left. The cache stays usable meanwhile."""
        for _, digest, size_bytes in self._found(abandoned_s=0.0):
            with self._lock:
                if digest not in self._ledger:
                    self._ledger.used(digest, size_bytes, NOBODY)
        self._evict_for(0, self.budget_bytes)

    def reconsider(self, is_needed: Callable[[bytes, str], bool], working_set_bytes: int) -> None:
        """Update eviction priorities after the set of jobs has changed. See ``EvictionPolicy.reconsider``."""
        with self._lock:
            self._ledger.reconsider(is_needed, working_set_bytes)

    def get(self, digest: bytes, user: str, content_hash: bytes = b"") -> bytes | None:
        """Read and verify a chunk, or return None if it is missing or corrupt.

        Pass ``content_hash`` if the chunk was stored under a key other than its hash.
        """
        path = self._path(digest)
        try:
            data = path.read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            with self._lock:
                self._ledger.remove(digest)
            return None
        except OSError:
            data = None
        if data is None or not has_hash(data, content_hash or digest):
            self._drop(digest)
            return None
        with contextlib.suppress(OSError):
            os.utime(path)  # the order of use outlives this process
        with self._lock:
            self._ledger.used(digest, len(data), user)
        return data

    def part(self, digest: bytes, offset: int, length: int) -> bytes | None:
        """Return an unverified byte range of a chunk, or None if unreadable. The reader must verify the whole chunk."""
        with contextlib.suppress(OSError), self._path(digest).open("rb", buffering=0) as file:
            return os.pread(file.fileno(), length, offset)
        return None

    def put(self, digest: bytes, data: bytes, user: str) -> None:
        """Store a chunk, evicting others to make room. Skip it if it cannot fit or the write fails."""
        path = self._path(digest)
        aside = path.with_name(f"{os.getpid()}-{secrets.token_hex(8)}{ASIDE}")
        try:
            self._make_directory()
            path.parent.mkdir(exist_ok=True)
            capacity_bytes = min(self.budget_bytes, self.size_bytes + spare_bytes(self.directory))
            if len(data) > capacity_bytes:
                self._not_written(f"there is no disk space for a chunk of {len(data):,} bytes")
                self._evict_for(0, capacity_bytes)
                return
            self._evict_for(len(data), capacity_bytes)
            with replacing(path, aside):
                aside.write_bytes(data)
        except OSError as error:
            self._not_written(str(error))
            return
        with self._lock:
            self._ledger.used(digest, len(data), user)
        self._evict_for(0, self.budget_bytes)  # other threads have written meanwhile

    def _make_directory(self) -> None:
        held_bytes = self.size_bytes
        with contextlib.suppress(FileExistsError):
            self.directory.mkdir(0o700, parents=True)
            if held_bytes:  # it was deleted from outside, to free disk space
                with self._lock:
                    self._ledger.evict_for(1, 0)

    def _evict_for(self, size_bytes: int, budget_bytes: int) -> None:
        with self._lock:
            victims = self._ledger.evict_for(size_bytes, budget_bytes)
            self.counts["evicted"] += len(victims)
        for digest in victims:
            with contextlib.suppress(OSError):
                self._path(digest).unlink()

    def _drop(self, digest: bytes) -> None:
        with contextlib.suppress(OSError):
            self._path(digest).unlink()
        with self._lock:
            self._ledger.remove(digest)
            self.counts["damaged"] += 1

    def _not_written(self, why: str) -> None:
        """Count a skipped write and log a rate-limited warning."""
        with self._lock:
            self.counts["not_written"] += 1
            if time.monotonic() - self._warned_s < WARN_EVERY_S:
                return
            self._warned_s = time.monotonic()
        _log.warning("datasets are read without the cache in %s: %s", self.directory, why)

    def _found(self, abandoned_s: float) -> Iterator[Found]:
        """Return all chunks on disk, least recently used first, ignoring other files.

        Entries are sorted per folder and packed into bytes. Sorting a million at once, or garbage-collecting that many
        tuples, would block all other threads.
        """
        folders = [entry for entry in _entries(self.directory) if _FOLDER.fullmatch(entry.name)]
        packed = [
            b"".join(_FOUND.pack(*chunk) for chunk in sorted(_found_in(folder, abandoned_s)))
            for folder in folders
        ]
        return heapq.merge(*map(_FOUND.iter_unpack, packed))

    def _path(self, digest: bytes) -> Path:
        name = digest.hex()
        return self.directory / name[:2] / name[2:]


class SharedCache(DiskCache):
    """A disk cache that several processes share without coordination.

    Each process rescans the directory after writing ``1 / RECOUNT_PARTS`` of the budget, so each can overshoot the
    budget by at most that amount. Chunks used after ``since`` (Unix seconds) are assumed to be needed again.
    """

    RECOUNT_PARTS = 32
    WORKING_SET_PARTS = 8
    USER = "since"

    def __init__(self, directory: Path, budget_bytes: int, since: float) -> None:
        super().__init__(directory, budget_bytes)
        self._since = since
        self._counting = threading.Lock()
        self._uncounted_bytes = 0
        self._has_written = False

    def put(self, digest: bytes, data: bytes, user: str) -> None:
        is_first, self._has_written = not self._has_written, True
        self._uncounted_bytes += len(data)
        if self._uncounted_bytes > self.budget_bytes // self.RECOUNT_PARTS:
            self.count()
        elif is_first:  # delays the exit of the process, but not the first batch
            threading.Thread(target=self.count, name="cache-count", daemon=False).start()
        super().put(digest, data, user)

    def count(self) -> None:
        if self._counting.acquire(blocking=False):
            try:
                self._uncounted_bytes = 0
                self._recount()
            finally:
                self._counting.release()

    def _recount(self) -> None:
        ledger = EvictionPolicy()
        ledger.reconsider(lambda *_: True, self.budget_bytes // self.WORKING_SET_PARTS)
        for used_at, digest, size_bytes in self._found(ABANDONED_S):
            ledger.used(digest, size_bytes, self.USER if used_at >= self._since else NOBODY)
        with self._lock:
            self._ledger = ledger
        self._evict_for(0, self.budget_bytes)


def _found_in(folder: os.DirEntry[str], abandoned_s: float) -> Iterator[Found]:
    """Yield the chunks in a folder, and delete other processes' temporary files older than ``abandoned_s``."""
    own_prefix = f"{os.getpid()}-"
    for entry in _entries(folder.path):
        with contextlib.suppress(OSError):
            stat = entry.stat()
            if _FILE.fullmatch(entry.name):
                yield stat.st_mtime, bytes.fromhex(folder.name + entry.name), stat.st_size
            elif entry.name.endswith(ASIDE):
                age_s = ABANDONED_S if entry.name.startswith(own_prefix) else abandoned_s
                if time.time() - stat.st_mtime >= age_s:
                    os.unlink(entry.path)


def _entries(directory: str | Path) -> list[os.DirEntry[str]]:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return list(entries)
    return []
