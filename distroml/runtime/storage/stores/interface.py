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
"""A file left unfinished for longer than this belongs to a dead writer."""

PROBE = ".distroml-store"
"""A file at the root, used to verify that an object store honors conditional writes. Listings omit
it."""
PROBE_CONTENT = (
    b"DistroML keeps checkpoints here; with this file it asks whether a name can be taken twice.\n"
)

Buffer = bytes | bytearray | memoryview


class Stored(Struct, frozen=True):
    """The file that is now stored under a name."""

    size_bytes: int
    sha256: str
    created: bool
    """False where the name was taken already; size and hash are then those of what is there."""


class CheckpointStore(Protocol):
    """The operations that checkpoints need. Each raises ``StoreError`` if the store fails."""

    def put_if_absent(self, path: str, parts: Sequence[Buffer]) -> Stored:
        """Create ``path`` from the concatenated ``parts``, durable on return; never overwrites."""
        ...

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        """``length`` bytes from ``offset`` (fewer at the end); None: the rest."""
        ...

    def read_into(self, path: str, target: memoryview, offset: int = 0) -> int:
        """Fill ``target`` from ``offset`` and return the number of bytes read."""
        ...

    def size(self, path: str) -> int:
        """Bytes of the file."""
        ...

    def list(self, directory: str) -> list[str]:
        """Paths of all files below ``directory`` ("": the root), sorted; [] where it does not exist."""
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
        """Put ``data`` at ``offset``; any order, any thread, each byte once. It must not change before ``sync``."""
        ...

    def sync(self) -> None:
        """Return when all that was written is durable."""
        ...

    def publish(self) -> bool:
        """Give it its name, durably, after ``sync``; False where the name is taken."""
        ...


@runtime_checkable
class StagingStore(Protocol):
    """A store that can also take a file piece by piece: its beginning may be known only after the rest."""

    def guards_names(self, size_bytes: int) -> bool:
        """Whether one of two writers is sure to fail if both publish a file of this size under the
        same name.

        If not, such a file needs a name that no other writer has.

        Raises:
            StoreError: the store is unavailable.
        """
        ...

    def stage(self, path: str, size_bytes: int) -> AbstractContextManager[Staged]:
        """A new file for ``path``, which vanishes at the end unless it was published.

        Args:
            size_bytes: of the whole file.
        """
        ...


class MissingFile(StoreError):
    """There is no such file in the store."""


def exists(store: CheckpointStore, path: str) -> bool:
    """Whether the store has a file of this name.

    Raises:
        StoreError: the store failed.
    """
    try:
        store.size(path)
    except MissingFile:
        return False
    return True


def read_stored(store: CheckpointStore, path: str) -> Stored:
    """Size and hash of an existing file, found by reading all of it."""
    digest, size = hashlib.sha256(), store.size(path)
    for begin in range(0, size, READ_BYTES):
        digest.update(store.read(path, begin, READ_BYTES))
    return Stored(size, digest.hexdigest(), created=False)


def paths_of(objects: Iterable[Listed], root: str) -> list[str]:
    """A bucket's listing as ``CheckpointStore.list`` returns it: without the probe and folder markers."""
    paths = (one.name.removeprefix(root) for one in objects if not one.name.endswith("/"))
    return sorted(path for path in paths if path != PROBE)


def store_error(refused: Refused, action: str, path: str, store: str, at: str = "") -> StoreError:
    """The error that a checkpoint store raises for a failed request to its bucket.

    Args:
        at: the endpoint, if the store's name does not imply it.
    """
    if refused.failure.kind is Kind.MISSING:
        return MissingFile(f"The checkpoint store {store} has no file {path!r}.", path=path)
    where = f"{store} at {at}" if at else store
    return StoreError(
        f"The checkpoint store {where} cannot {action} {path!r}: "
        f"{refused.failure.detail.rstrip('.')}.{refused.attempts_note}",
        path=path,
    )


def check_path(path: str) -> str:
    """Return ``path`` if it is a valid path inside a store.

    Raises:
        StoreError: it is absolute, empty or leads out of the store.
    """
    parts = path.split("/")
    if path.startswith("/") or "\0" in path or any(part in ("", ".", "..") for part in parts):
        raise StoreError(f"{path!r} is not a path inside the checkpoint store.")
    return path
