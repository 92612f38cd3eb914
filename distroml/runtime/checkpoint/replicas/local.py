"""Access to this node's directory of the ``local`` store for replication, through a small thread pool.

The threads run at low priority so that replication does not slow down training.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from distroml.errors import StoreError
from distroml.runtime.checkpoint.format.manifest import (
    LATEST_FILE,
    MAX_MANIFEST_BYTES,
    decode_manifest,
)
from distroml.runtime.checkpoint.format.rollbacks import ROLLBACKS_FILE
from distroml.runtime.checkpoint.format.shard_check import damage, header_of
from distroml.runtime.checkpoint.replicas.arriving import IncomingFile
from distroml.runtime.checkpoint.replicas.wire import ABSENT, MAX_PATHS, File, check_file
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.interface import MissingFile, Staged, exists
from distroml.runtime.storage.thread_priority import give_way

THREADS = 4

_log = logging.getLogger(__name__)
_T = TypeVar("_T")


class LocalReplicas:
    """The checkpoint files on this node.

    Args:
        directory: this node's directory of the ``local`` store, which no other node uses.
        landed: called with the path of each file received from a peer.
    """

    def __init__(self, directory: Path, landed: Callable[[str], None] = lambda path: None) -> None:
        self.store = FileStore(directory)
        self._landed = landed
        self._threads = ThreadPoolExecutor(THREADS, "copies", initializer=give_way)

    def close(self) -> None:
        """Shut down the thread pool without waiting for running work."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def run(self, work: Callable[[], _T]) -> _T:
        """Run ``work`` in a thread."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    # --- blocking methods, to be passed to run ---

    def size(self, file: File) -> int:
        """Return the size of the local copy of ``file``, or ``ABSENT`` if it is missing or has another hash.

        For a shard, only the header is read.
        """
        try:
            size = self.store.size(file.path)
            if file.size_bytes not in (None, size):
                return ABSENT
            if file.is_shard:
                return size if header_of(self.store, file.path).sha256 == file.sha256 else ABSENT
            if size > MAX_MANIFEST_BYTES:
                return ABSENT
            actual = hashlib.sha256(self.store.read(file.path)).hexdigest()
            return size if actual == file.sha256 else ABSENT
        except (MissingFile, ValueError):
            return ABSENT

    def sizes(self, files: Iterable[File]) -> tuple[int, ...]:
        """Return the local size of each file, with ``ABSENT`` for missing, different or unreadable files."""
        sizes = []
        for file in files:
            try:
                sizes.append(self.size(file))
            except StoreError as error:
                _log.warning("copies: %s", error)
                sizes.append(ABSENT)
        return tuple(sizes)

    def damage(self, file: File) -> str:
        """Verify the whole local copy of ``file``; return a description of the damage, or "" if it is intact.

        Raises:
            StoreError: the disk cannot be read.
        """
        try:
            if file.is_shard:
                return damage(self.store, file.path, file.sha256)
        except MissingFile:
            return "it is missing"
        return "" if self.size(file) != ABSENT else "it is missing, or has another SHA-256"

    def part(self, path: str, offset: int, length: int) -> tuple[bytes, int]:
        """Return a byte range of a file and the file's total size, which is ``ABSENT`` if it is missing."""
        if not path.endswith((f"/checkpoints/{LATEST_FILE}", f"/checkpoints/{ROLLBACKS_FILE}")):
            check_file(File(path, "0" * 64, 0))
        try:
            return self.store.read(path, offset, length), self.store.size(path)
        except MissingFile:
            return b"", ABSENT

    def listing(self, directory: str, after: str) -> tuple[str, ...]:
        """Return the first ``MAX_PATHS`` paths under ``directory`` that sort after ``after``."""
        with contextlib.suppress(MissingFile):
            paths = self.store.list(directory)
            return tuple([path for path in paths if path > after][:MAX_PATHS])
        return ()

    @contextmanager
    def arrival(self, arriving: IncomingFile) -> Iterator[Staged]:
        """Stage an incoming file, which is removed at the end unless it was published."""
        with self.store.stage(arriving.file.path, arriving.size_bytes) as staged:
            yield staged

    def publish(self, arriving: IncomingFile, staged: Staged, *, replace: bool) -> None:
        """Make a fully received file durable under its name.

        Args:
            replace: overwrite any different file of that name; set this if the new file's hash is committed. Otherwise
                an existing file is replaced only if it is corrupt.

        Raises:
            StoreError: the disk failed, or a file with different contents has that name.
        """
        file = arriving.file
        staged.sync()
        if not staged.publish():
            if not self.damage(file):
                return  # another writer already stored an intact copy
            if not replace and self._is_intact(file.path):
                raise StoreError(
                    f"{file.path} exists on this node with different contents.", path=file.path
                )
            self.store.delete(file.path)
            if not staged.publish():
                raise StoreError(f"{file.path} is being written by another writer.", path=file.path)
        self._landed(file.path)

    def _is_intact(self, path: str) -> bool:
        """Return whether the file at ``path`` is an internally consistent manifest or shard."""
        try:
            if path.endswith(".json"):
                decode_manifest(self.store.read(path))
                return True
            return not damage(self.store, path, header_of(self.store, path).sha256)
        except ValueError:
            return False

    def drop_if_broken(self, file: File) -> str:
        """Delete the local copy if it is damaged; return the problem, or "" if nothing was deleted."""
        if not exists(self.store, file.path):
            return ""
        problem = self.damage(file)
        if problem and not self._is_intact(file.path):
            self.store.delete(file.path)
            return problem
        return ""
