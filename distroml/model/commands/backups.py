"""Backups are made outside of the log; it only notes them."""

from __future__ import annotations

from distroml.model.backups import LastBackup
from distroml.model.commands.base import Requested


class BeginBackup(Requested, frozen=True, gc=False, kw_only=True):
    """The whole state is about to be handed to a client.

    With files, no garbage is collected for a while. The node that reads them repeats this for as long as it needs.
    """

    with_files: bool = False


class RecordBackup(Requested, frozen=True, gc=False, kw_only=True):
    """A client has written a backup, and verified it."""

    backup: LastBackup


BackupCommand = BeginBackup | RecordBackup
