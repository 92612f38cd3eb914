"""Commands that record backups, which are taken outside the log, and that confirm a restore."""

from __future__ import annotations

from distroml.model.backups import LastBackup
from distroml.model.commands.base import Requested


class BeginBackup(Requested, frozen=True, gc=False, kw_only=True):
    """Record that a client is about to download a backup.

    With ``with_files``, garbage collection is suspended for a while. The node that reads the files repeats this command
    for as long as it needs them.
    """

    with_files: bool = False


class RecordBackup(Requested, frozen=True, gc=False, kw_only=True):
    """Record that a client has written and verified a backup."""

    backup: LastBackup


class ConfirmRestore(Requested, frozen=True, gc=False, kw_only=True):
    """Confirm that the original cluster is gone, so that the restored cluster takes over its external resources."""


BackupCommand = BeginBackup | RecordBackup | ConfirmRestore
