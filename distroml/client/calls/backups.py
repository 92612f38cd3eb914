"""Client methods for cluster backups and restores."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

import msgspec

from distroml.client.calls.base import Calls, blocking
from distroml.errors import InvalidRequest, NotBuilt, StoreError, Unavailable

if TYPE_CHECKING:
    from distroml.client import types
    from distroml.model.backup_file import Backup

BACKUP_TIMEOUT_S = 7 * 24 * 3600.0
"""Timeout for downloading a backup, which may take days. An unresponsive node is abandoned much earlier."""
_PATH = "/api/cluster/backup"
_RESTORE_PATH = "/api/cluster/restore"


class MissingFiles(TypedDict):
    """Files that the cluster state refers to, but that no node provided for the backup."""

    count: int
    reasons: list[str]
    only_copies: list[str]


class BackupDescription(TypedDict):
    """A backup's header, with the file count, size and missing files found by verifying it."""

    format: int
    level: int
    version: str
    cluster_id: str
    node: str
    at: float
    index: int
    term: int
    timeline: int
    jobs: int
    with_files: bool
    files: int
    size_bytes: int
    missing: MissingFiles


class WrittenBackup(BackupDescription):
    """The description of a newly written backup. ``noted`` is whether the cluster has recorded it."""

    path: str
    """The requested path, or that path plus ``.rejected`` if a better backup was already there."""
    previous: str | None
    """The new path of the backup that was replaced, if it was kept."""
    shortfall: str | None
    """The reason both backups were kept, as a clause that completes "The new backup ..."."""
    noted: bool


def verify_backup(path: str | os.PathLike[str]) -> BackupDescription:
    """Read and verify a whole backup file, and return its description.

    Raises:
        StoreError: the file is unreadable, truncated, corrupt, or from a newer version.
    """
    from distroml.model import backup_file  # imported late: loads tarfile

    return _described(backup_file.read(Path(path).expanduser()))


class BackupCalls(Calls):
    """The ``AsyncClient`` methods for backups and restores, for cluster admins."""

    async def backup(
        self, path: str | os.PathLike[str], *, files: bool = False, force: bool = False
    ) -> WrittenBackup:
        """Write a backup of the cluster to ``path``, readable only by its owner.

        The file appears at ``path`` only once it is verified and durable.

        If replacing a backup at ``path`` would lose data, both are kept. When the loss may be intended, as with a new
        backup made without ``files``, the old one moves to ``<path>.previous``. Otherwise an intact old backup stays,
        and the new one goes to ``<path>.rejected``. The result's ``path`` and ``previous`` give the final locations.

        Args:
            files: include the files on the nodes' disks. The result's ``missing`` lists any that no node provided.
            force: allow ``path`` to exist already.

        Raises:
            InvalidRequest: ``path`` exists and ``force`` is not set, or ``path`` is not a regular file.
            StoreError: the file cannot be written, or the new backup has no missing files but was rejected, because
                ``path`` holds a backup of another cluster or of a later state.
        """
        from distroml.client.calls.backup_replacement import publish  # imported late: loads tarfile

        target = _target_of(path, force)
        try:
            with tempfile.TemporaryDirectory(
                ".part", f".{target.name[:48]}.", target.parent
            ) as tmp:
                fetched = Path(tmp, target.name)
                params = {"files": str(files).lower()}
                await self._transport.download(
                    _PATH, fetched, params=params, timeout_s=BACKUP_TIMEOUT_S
                )
                description = await asyncio.to_thread(verify_backup, fetched)
                placement = await asyncio.to_thread(publish, fetched, target)
        except OSError as error:
            raise StoreError(f"{target} cannot be written: {error.strerror or error}.") from None
        written: WrittenBackup = {
            **description,
            "path": str(placement.path),
            "previous": str(placement.previous) if placement.previous else None,
            "shortfall": placement.loss.reason if placement.loss else None,
            "noted": False,
        }
        if placement.path != target:
            if description["missing"]["count"]:
                return written
            raise StoreError(
                f"{target} is unchanged, since the new backup {written['shortfall']}. That one is in {placement.path}. "
                f"If this is the right cluster, move {target} away or name another file."
            )
        complete = files and not description["missing"]["count"]
        note = msgspec.json.encode(
            {"at": description["at"], "index": description["index"], "with_files": complete}
        )
        with contextlib.suppress(NotBuilt, Unavailable):  # the backup is valid even if unrecorded
            await self._transport.call("PUT", _PATH, body=note)
            written["noted"] = True
        return written

    async def backup_state(self) -> types.BackupState:
        """Return when the last backup was created, and whether a new one is overdue."""
        return await self._call("GET", f"{_PATH}/state")

    async def restore_state(self) -> types.RestoreState:
        """Return whether a restore is waiting for ``confirm_restore``, and the effects of confirming it."""
        # Linearizable, because a node that is still joining would report no pending restore.
        return await self._call("GET", _RESTORE_PATH, params={"consistency": "linearizable"})

    async def confirm_restore(self) -> None:
        """Confirm that the original cluster is gone, so that this restored one takes over its hosts and stores.

        Never call this when only rehearsing a restore.
        """
        await self._transport.call("POST", f"{_RESTORE_PATH}/confirm")


class BlockingBackupCalls:
    """Synchronous versions of the ``BackupCalls`` methods, for ``Client``."""

    backup = blocking(BackupCalls.backup)
    backup_state = blocking(BackupCalls.backup_state)
    restore_state = blocking(BackupCalls.restore_state)
    confirm_restore = blocking(BackupCalls.confirm_restore)


def _described(backup: Backup) -> BackupDescription:
    more = {"files": backup.files, "size_bytes": backup.size_bytes, "missing": backup.missing}
    described: BackupDescription = msgspec.to_builtins(msgspec.structs.asdict(backup.header) | more)
    return described


def _target_of(path: str | os.PathLike[str], force: bool) -> Path:
    target = Path(path).expanduser()
    if target.exists() and not target.is_file():
        raise InvalidRequest(f"{target} is not a regular file; name the file to write.")
    if target.exists() and not force:
        raise InvalidRequest(f"{target} exists; replace it with --force (in Python, force=True).")
    return target
