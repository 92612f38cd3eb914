"""The interface of a checkpoint store.

Paths are relative to the store's root, with "/" between their parts. A file is created once, complete and durable,
or not at all; it never changes afterwards. Only ``LATEST`` is replaced, atomically, and nothing that restores a run trusts it. Every
method blocks: the agent calls them in threads, a worker in its writer.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Protocol, runtime_checkable

from msgspec import Struct

from distroml.errors import StoreError
from distroml.runtime.storage.stores.objects import Kind, Listed, Refused

READ_BYTES = 16 * 1024 * 1024
"""Chunk size for reading a whole file."""
ORPHAN_AGE_S = 3600.0
"""The age at which an unfinished file is assumed to belong to a dead writer."""

PROBE = ".distroml-store"
"""A file at the root, used to verify that an object store honors conditional writes. Listings omit
it."""
PROBE_CONTENT = (
    b"DistroML keeps checkpoints here; with this file it asks whether a name can be taken twice.\n"
)

_LOST_UPLOAD = (Kind.CONFLICT, Kind.NO_UPLOAD)

Buffer = bytes | bytearray | memoryview


class Stored(Struct, frozen=True):
    """The size and hash of the file at a path after ``put_if_absent``."""

    size_bytes: int
    sha256: str
    created: bool
    """Whether the call created the file. If False, the size and hash describe the existing file."""


class CheckpointStore(Protocol):
    """The operations that checkpoints need. Each raises ``StoreError`` if the store fails."""

    def put_if_absent(self, path: str, parts: Sequence[Buffer]) -> Stored:
        """Create ``path`` from the concatenated ``parts``, durable on return; never overwrites."""
        ...

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        """Read up to ``length`` bytes from ``offset``, or to the end of the file if ``length`` is None."""
        ...

    def read_into(self, path: str, target: memoryview, offset: int = 0) -> int:
        """Fill ``target`` from ``offset`` and return the number of bytes read."""
        ...

    def size(self, path: str) -> int:
        """Return the size of a file in bytes."""
        ...

    def list(self, directory: str) -> list[str]:
        """Return the sorted paths of all files under ``directory`` ("" for the root); [] if it is missing."""
        ...

    def delete(self, path: str) -> None:
        """Remove a file or a whole directory; a missing one is not an error."""
        ...

    def put_latest(self, path: str, data: bytes) -> None:
        """Replace ``path`` by ``data`` atomically."""
        ...

    def health(self) -> None:
        """Raise unless the store is writable."""
        ...

    def remove_orphans(self, directory: str, now: float, min_age_s: float = ORPHAN_AGE_S) -> int:
        """Remove the unfinished files of dead writers below ``directory``, and return their number.

        Args:
            now: Unix seconds.
        """
        ...


class Staged(Protocol):
    """A file that is being written; each method raises ``StoreError`` where the store fails."""

    def write(self, offset: int, data: Buffer) -> None:
        """Write ``data`` at ``offset``.

        Calls may come in any order and from any thread, but each byte is written only once. ``data`` must not change
        before ``sync``.
        """
        ...

    def sync(self) -> None:
        """Block until all written data is durable."""
        ...

    def publish(self) -> bool:
        """Durably give the file its final name; return False if the name is taken. Call ``sync`` first."""
        ...


@runtime_checkable
class StagingStore(Protocol):
    """A store that supports out-of-order writes, so that a file's header can be written last."""

    def guards_names(self, size_bytes: int) -> bool:
        """Return whether the store stops two writers from publishing a file of this size under one name.

        If not, such a file needs a name that no other writer has.

        Raises:
            StoreError: the store is unavailable.
        """
        ...

    def stage(self, path: str, size_bytes: int) -> AbstractContextManager[Staged]:
        """Create a staged file of ``size_bytes`` for ``path``, which is deleted on exit unless published."""
        ...


@runtime_checkable
class ProbingStore(Protocol):
    """A store that tests its server by writing to ``PROBE``, which many hosts cannot do at once."""

    def findings(self) -> str:
        """Return what ``health`` has found out about the server."""
        ...

    def adopt(self, findings: str) -> None:
        """Rely on the ``findings`` of another host, and leave probing to ``health``.

        With an empty text, small files count as guarded, and large ones do not.
        """
        ...


class WriteAgain(StoreError):
    """A staged file has been lost, as in a conflict with another upload. It may be written anew."""


class MissingFile(StoreError):
    """There is no such file in the store."""


def exists(store: CheckpointStore, path: str) -> bool:
    """Return whether the store has a file at ``path``.

    Raises:
        StoreError: the store failed.
    """
    try:
        store.size(path)
    except MissingFile:
        return False
    return True


def create_once(store: CheckpointStore, path: str, data: bytes) -> bool:
    """Create a small file that other hosts may create too, and return whether this call has.

    A bucket limits the writes to one name, also those that fail. So this looks first, and once more after an error.

    Raises:
        StoreError: the store failed.
    """
    if exists(store, path):
        return False
    try:
        return store.put_if_absent(path, [data]).created
    except StoreError:
        if exists(store, path):
            return False
        raise


def read_stored(store: CheckpointStore, path: str) -> Stored:
    """Read an existing file in full and return its size and hash."""
    digest, size = hashlib.sha256(), store.size(path)
    for begin in range(0, size, READ_BYTES):
        digest.update(store.read(path, begin, READ_BYTES))
    return Stored(size, digest.hexdigest(), created=False)


def paths_of(objects: Iterable[Listed], root: str) -> list[str]:
    """Convert a bucket listing to sorted store paths, omitting the probe and folder markers."""
    paths = (entry.name.removeprefix(root) for entry in objects if not entry.name.endswith("/"))
    return sorted(path for path in paths if path != PROBE)


def store_error(refused: Refused, action: str, path: str, store: str, at: str = "") -> StoreError:
    """Convert a failed bucket request into the error that a checkpoint store raises.

    Args:
        at: the endpoint, if the store's name does not imply it.
    """
    if refused.failure.kind is Kind.MISSING:
        return MissingFile(f"The checkpoint store {store} has no file {path!r}.", path=path)
    where = f"{store} at {at}" if at else store
    return (WriteAgain if refused.failure.kind in _LOST_UPLOAD else StoreError)(
        f"The checkpoint store {where} cannot {action} {path!r}: "
        f"{refused.failure.detail.rstrip('.')}.{refused.attempts_note}",
        path=path,
    )


def check_path(path: str) -> str:
    """Return ``path`` if it is a valid path inside a store.

    Raises:
        StoreError: the path is absolute, contains NUL, or has an empty, ``.`` or ``..`` component.
    """
    parts = path.split("/")
    if path.startswith("/") or "\0" in path or any(part in ("", ".", "..") for part in parts):
        raise StoreError(f"{path!r} is not a path inside the checkpoint store.")
    return path
