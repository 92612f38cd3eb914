"""Who this node is across restarts: its data directory, held by one process, its incarnation, its checkpoint store."""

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

from distroml.common.files import make_directory, sync_directory
from distroml.common.host.file_identity import inode_of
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
"""In the data directory: the path of the store that was marked last."""
STORE_MARK = ".distroml-local-store"


def unusable(path: Path, error: OSError) -> ConfigError:
    """The error for a data directory that the operating system refuses."""
    where = f" ({error.filename})" if error.filename not in (None, str(path)) else ""
    return ConfigError(
        f"data_dir {path} cannot be used: {error.strerror or error}{where}.", field="data_dir"
    )


class Record(Struct, frozen=True, kw_only=True):
    """What a data directory says of its node."""

    name: str
    cluster_id: str
    incarnation: int
    host: str = ""
    """Name of the host on which it was used last; empty from a version that did not write it."""
    original: str = ""
    """Distinguishes this directory from its copies (``original_of``)."""


def read_record(directory: Path) -> Record | None:
    """Whose directory this is; None: nobody's yet.

    Raises:
        ConfigError: it is damaged, or cannot be read.
    """
    path = directory / _FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Record)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise unusable(directory, error) from None
    except UNDECODABLE:
        raise ConfigError(
            f"{path} is damaged: restore it, or move the data directory away to join as a new node.",
            field="data_dir",
        ) from None


def original_of(directory: Path) -> str:
    """A fingerprint of a data directory that survives renaming and remounting, but not copying.

    Empty where there is none yet.
    """
    try:
        with (directory / _LOCK).open("rb") as file:
            return inode_of(file.fileno())
    except OSError:
        return ""


def is_in_use(directory: Path) -> bool:
    """Whether a running node holds this data directory now."""
    try:
        with (directory / _LOCK).open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def belongs_to(directory: Path, cluster_id: str) -> bool:
    """Whether a node of that cluster has used the directory."""
    try:
        record = read_record(directory)
    except ConfigError:
        return False
    return record is not None and record.cluster_id == cluster_id


class DataDirectory:
    """Exclusive hold of a node's data directory; released when the process ends, however it ends."""

    def __init__(self, path: Path, *, name: str, cluster_id: str) -> None:
        """Lock the directory and read who wrote it.

        Raises:
            ConfigError: it cannot be made, another process holds it, or it belongs to another node.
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
        """A number higher than any this directory has seen, durable before it is returned.

        Raises:
            ConfigError: it cannot be written.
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
        """Check that the store is the one that this node last used: with an unmounted disk, all its
        files would seem lost.

        A store in the data directory goes with it, and needs no mark.

        Raises:
            ConfigError: it has disappeared, or it cannot be made.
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
                # Make it durable, with its parent directories, before the note refers to it.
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
            _write(log / COPIED, b"")  # the log of an older version does not show it by itself
        return record.incarnation


def _hold(lock: IO[bytes]) -> None:
    """Lock a data directory. Raises BlockingIOError where another process keeps it."""
    for left in reversed(range(_LOCK_ATTEMPTS)):
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError:
            if not left:
                raise
        time.sleep(_LOCK_RETRY_S)


def _write(path: Path, content: bytes) -> None:
    """Replace a file of the data directory, durably; also on a full disk, or the node could not start."""
    fresh, disk = path.with_name(f"{path.stem}.tmp"), ReservingDisk(path.parent)
    with disk.reserve.create(fresh, lambda: fresh.open("wb")) as file:
        disk.write(file.fileno(), content)
        os.fsync(file.fileno())
    # Not ``replace_durably``: on a full disk the rename, too, may need space from the reserve.
    disk.replace(fresh, path)
    sync_directory(path.parent)
