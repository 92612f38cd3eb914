"""A node's identity across restarts: its locked data directory, incarnation and checkpoint store."""

from __future__ import annotations

import fcntl
import json
import os
import socket
import time
from pathlib import Path
from typing import IO

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.files import make_directory, sync_directory
from distroml.common.host.disk.file_identity import inode_of
from distroml.consensus.raft.storage.directory import COPIED
from distroml.consensus.raft.storage.disk import ReservingDisk
from distroml.errors import UNDECODABLE, ConfigError, StoreError
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.interface import exists

_FILE = "node.json"
_LOCK = "lock"
_LOCK_ATTEMPTS = 10
_LOCK_RETRY_S = 0.02
"""Pause between lock attempts: another node may hold it only briefly, in ``is_in_use``."""
_STORE_NOTE = "store-dir"
"""The file in the data directory that holds the path of the checkpoint store that the node last used."""
STORE_MARK = ".distroml-local-store"


def unusable(path: Path, error: OSError) -> ConfigError:
    """Convert an operating system error on the data directory to a ``ConfigError``."""
    where = f" ({error.filename})" if error.filename not in (None, str(path)) else ""
    return ConfigError(
        f"data_dir {path} cannot be used: {error.strerror or error}{where}.", field="data_dir"
    )


class Record(Struct, frozen=True, kw_only=True):
    """The node identity stored in a data directory's ``node.json``."""

    name: str
    cluster_id: str
    incarnation: int
    host: str = ""
    """The host that last used the directory; empty if written by an older version."""
    original: str = ""
    """A fingerprint that distinguishes this directory from its copies (``original_of``)."""


def read_record(directory: Path) -> Record | None:
    """Read the node identity from a data directory; return None if it has none yet.

    Raises:
        ConfigError: ``node.json`` is corrupt or cannot be read.
    """
    path = directory / _FILE
    try:
        return decode_json(path.read_bytes(), type=Record)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise unusable(directory, error) from None
    except UNDECODABLE:
        raise ConfigError(
            f"{path} is damaged: restore it, or move the data directory away to join as a new node.",
            field="data_dir",
        ) from None


def move_to_cluster(directory: Path, cluster_id: str) -> None:
    """Let the data directory of a stopped node belong to another cluster. The node keeps its name and incarnation."""
    if record := read_record(directory):
        moved = msgspec.structs.replace(record, cluster_id=cluster_id)
        _write(directory / _FILE, msgspec.json.encode(moved))


def original_of(directory: Path) -> str:
    """Return a fingerprint of a data directory that survives renaming and remounting, but not copying.

    The result is empty if the directory has no lock file yet.
    """
    try:
        with (directory / _LOCK).open("rb") as file:
            return inode_of(file.fileno())
    except OSError:
        return ""


def is_in_use(directory: Path) -> bool:
    """Return whether a running node holds the lock on this data directory."""
    try:
        with (directory / _LOCK).open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def belongs_to(directory: Path, cluster_id: str) -> bool:
    """Return whether the data directory belongs to a node of this cluster."""
    try:
        record = read_record(directory)
    except ConfigError:
        return False
    return record is not None and record.cluster_id == cluster_id


class DataDirectory:
    """An exclusive lock on a node's data directory, released even if the process crashes."""

    def __init__(self, path: Path, *, name: str, cluster_id: str) -> None:
        """Create and lock the directory, and verify that it belongs to this node.

        Raises:
            ConfigError: the directory cannot be created, is locked by another process, or belongs to another node or
                cluster.
        """
        self.path = path
        self._identity = {"name": name, "cluster_id": cluster_id}
        try:
            make_directory(path, 0o700)
            self._lock: IO[bytes] = (path / _LOCK).open("ab")
        except OSError as error:
            raise unusable(path, error) from None
        try:
            _hold(self._lock)
            self._last = self._read()
        except BlockingIOError:
            self.close()
            raise ConfigError(
                f"data_dir {path} is in use by another distroml-node; each node needs its own.",
                field="data_dir",
            ) from None
        except OSError as error:
            self.close()
            raise unusable(path, error) from None
        except ConfigError:
            self.close()
            raise

    def next_incarnation(self, at_least: int = 1) -> int:
        """Durably record and return an incarnation number higher than any previous one.

        Raises:
            ConfigError: ``node.json`` cannot be written.
        """
        incarnation = max(self._last + 1, at_least)
        try:
            document = {
                **self._identity,
                "incarnation": incarnation,
                "host": socket.gethostname(),
                "original": original_of(self.path),
            }
            _write(self.path / _FILE, json.dumps(document).encode())
        except OSError as error:
            raise unusable(self.path, error) from None
        self._last = incarnation
        return incarnation

    def claim_store(self, store_dir: Path) -> None:
        """Mark the checkpoint store as this node's, or verify that its marker file is still there.

        This detects an unmounted disk, whose files would otherwise all seem lost. A store inside the data directory
        needs no marker.

        Raises:
            ConfigError: the marker has disappeared, or the store cannot be created.
        """
        if store_dir.is_relative_to(self.path):
            return
        store, note, encoded = FileStore(store_dir), self.path / _STORE_NOTE, os.fsencode(store_dir)
        try:
            if not exists(store, STORE_MARK):
                if note.exists() and note.read_bytes() == encoded:
                    raise ConfigError(
                        f"store_dir {store_dir} has no file {STORE_MARK}, which this node had put there: the disk is "
                        f"not mounted. Mount it; or, if it was replaced by an empty one, delete {note} first.",
                        field="store_dir",
                    )
                # The marker and its parent directories must be durable before the store's path is recorded.
                owner = f"checkpoint store of node {self._identity['name']}\n"
                store.put_if_absent(STORE_MARK, [owner.encode()])
            _write(note, encoded)
        except StoreError as error:
            raise ConfigError(
                f"store_dir {store_dir} cannot be used: {error.detail}", field="store_dir"
            ) from None
        except OSError as error:
            raise unusable(self.path, error) from None

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()

    def _read(self) -> int:
        """Verify the stored identity, flag a copied Raft log, and return the last incarnation."""
        record = read_record(self.path)
        if record is None:
            return 0
        for key, value in self._identity.items():
            if getattr(record, key) != value:
                raise ConfigError(
                    f"data_dir {self.path} belongs to {key} '{getattr(record, key)}', not '{value}'.",
                    field="data_dir",
                )
        log = self.path / "raft"
        if record.original not in ("", original_of(self.path)) and log.is_dir():
            _write(log / COPIED, b"")  # an older version's log cannot detect this itself
        return record.incarnation


def _hold(lock: IO[bytes]) -> None:
    """Lock a data directory, or raise ``BlockingIOError`` if another process holds the lock."""
    for left in reversed(range(_LOCK_ATTEMPTS)):
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError:
            if not left:
                raise
        time.sleep(_LOCK_RETRY_S)


def _write(path: Path, content: bytes) -> None:
    """Durably replace a file, using reserved space so that the node can start on a full disk."""
    fresh, disk = path.with_name(f"{path.stem}.tmp"), ReservingDisk(path.parent)
    with disk.reserve.create(fresh, lambda: fresh.open("wb")) as file:
        disk.write(file.fileno(), content)
        os.fsync(file.fileno())
    # Not ``replace_durably``: on a full disk the rename, too, may need space from the reserve.
    disk.replace(fresh, path)
    sync_directory(path.parent)
