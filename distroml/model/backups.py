"""Replicated records of a cluster's backups and restores."""

from __future__ import annotations

from msgspec import Struct

from distroml.model import Generation, KeptFolder


class LastBackup(Struct, frozen=True, gc=False, kw_only=True):
    """The newest backup that a client has received completely, and verified."""

    at: float
    """When the backup's state was read."""
    index: int
    """The last log index that the backup includes."""
    with_files: bool


class Refounding(Struct, frozen=True, gc=False, kw_only=True):
    """The record that a cluster was re-created from its own earlier state, by a restore or a revival."""

    request: str
    """The flag and value that requested it. Restarting a node with the same flag has no further effect."""
    at: float
    index: int
    """The index at which the new log started."""


class UnconfirmedRestore(Struct, frozen=True, gc=False, kw_only=True):
    """The cluster was restored from a backup, and no admin has confirmed yet that the original cluster is gone."""

    at: float
    backup_at: float
    """When the backup's state was read."""
    paused: tuple[str, ...] = ()
    """The paused jobs that prepare datasets. They could overwrite files that the original cluster has registered since.
    """
    unread_stores: tuple[str, ...] = ()
    """The stores that could not be searched for saves from after the backup."""


class ScriptSave(Struct, frozen=True, gc=False, kw_only=True):
    """The metadata that a script job needs to resume from its files in a shared store."""

    folder: KeptFolder
    generation: Generation
    arithmetic: int


def owners_directory(cluster_uid: str) -> str:
    """Return the directory of a shared store that has one file per job of this cluster, named by job id."""
    return f".clusters/{cluster_uid}"
