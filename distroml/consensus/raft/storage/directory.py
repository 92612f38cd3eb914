"""A node's Raft directory: the log and the Raft snapshot, opened together and kept consistent.

`open_storage` recovers from a crash at any point, and `Storage.perform` executes a turn's operations. All calls block,
so they run in the threads of `sync_thread`.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from distroml.consensus.raft.log import (
    FIRST_INDEX,
    AppendRecords,
    DiskOp,
    LogImage,
    Quarantine,
    RewriteLog,
    StoreSnapshot,
    blank_image,
)
from distroml.consensus.raft.membership import MEMBERS
from distroml.consensus.raft.messages import NO_OP
from distroml.consensus.raft.snapshot import Snapshot, decode_file, encode_file
from distroml.consensus.raft.storage.disk import Disk, write_atomically, write_synced
from distroml.consensus.raft.storage.wal import Identity, Wal
from distroml.consensus.raft.types import StorageCorrupt, StorageInUse
from distroml.consensus.raft.voter_proofs import NEW_COPY, is_copy, nonces_in

LOCK_WAIT_S: Final = 2.0
COPIED: Final = "copied"
"""The name of a file with which an operator marks a copy or rollback that cannot be detected."""
QUARANTINED: Final = "quarantined"
"""The name of a file that records why no node may start with this log."""
STAMP: Final = "stamp"
"""The name of a file that holds its own fingerprint and is recreated as the log grows.

It detects a copy written over the existing files: the log retains its identity, but the stamp then holds the
fingerprint of an earlier stamp.
"""
_NEXT: Final = "next-"
_PREPARED: Final = "prepared.snap.tmp"


class Recovered(msgspec.Struct):
    """The log and Raft snapshot recovered from disk at startup."""

    image: LogImage
    snapshot: Snapshot | None
    notes: list[str]
    """Repairs that were made, for the node to log."""


class Storage:
    """The raft directory of one node, locked against a second process."""

    def __init__(self, directory: Path, wal: Wal, disk: Disk, lock: int) -> None:
        self._directory = directory
        self._wal = wal
        self._disk = disk
        self._lock: int | None = lock
        self._prepared: Snapshot | None = None

    def prepare(self, snapshot: Snapshot) -> None:
        """Write a Raft snapshot in advance, so that storing it only renames a file.

        This may run concurrently with `perform`.
        """
        self._prepared = None
        try:
            write_synced(self._disk, self._directory / _PREPARED, encode_file(snapshot))
        except OSError:
            # `perform` will write the snapshot itself, and report the error if it persists.
            with contextlib.suppress(OSError):
                self._disk.remove(self._directory / _PREPARED)
        else:
            self._prepared = snapshot

    def perform(self, op: DiskOp) -> None:
        """Make one operation durable. After an OSError it may be retried with the same
        operation."""
        match op:
            case AppendRecords():
                self._wal.append(op.records)
                self._disk.stamp(self._directory / STAMP)
            case StoreSnapshot():
                self._store_snapshot(op.snapshot)
            case RewriteLog():
                self._wal.rewrite(op.image)
                # Older snapshots can be removed only now: the old log may have started at one of them.
                self._remove_snapshots_below(op.image)
            case Quarantine():
                write_atomically(self._disk, self._directory / QUARANTINED, op.reason.encode())

    def close(self) -> None:
        self._wal.close()
        if self._lock is not None:
            lock, self._lock = self._lock, None
            self._disk.close(lock)

    def _store_snapshot(self, snapshot: Snapshot) -> None:
        path = self._directory / snapshot_name(snapshot.index, snapshot.term)
        if snapshot is not self._prepared:
            write_atomically(self._disk, path, encode_file(snapshot))
            return
        self._prepared = None  # a retry cannot know whether the file was renamed
        self._disk.replace(self._directory / _PREPARED, path)
        self._disk.sync_directory(self._directory)

    def _remove_snapshots_below(self, image: LogImage) -> None:
        paths = _snapshot_files(self._disk, self._directory)
        for index, _, path in paths[:-1]:
            if index <= image.last_index:
                self._disk.remove(path)


def snapshot_name(index: int, term: int) -> str:
    return f"snapshot-{index:016d}-{term:016d}.snap"


def _snapshot_files(disk: Disk, directory: Path) -> list[tuple[int, int, Path]]:
    """Return (index, term, path) of each Raft snapshot file, oldest first."""
    snapshots = []
    for name in disk.names(directory):
        parts = name.removesuffix(".snap").split("-")
        if name.endswith(".snap") and len(parts) == 3 and parts[0] == "snapshot":
            index, term = parts[1], parts[2]
            if index.isdecimal() and term.isdecimal():
                snapshots.append((int(index), int(term), directory / name))
    return sorted(snapshots)


def open_storage(directory: Path, identity: Identity, disk: Disk) -> tuple[Storage, Recovered]:
    """Open or create the Raft directory, lock it, and recover its contents.

    Raises StorageCorrupt if the content cannot be trusted, StorageInUse, or any OSError.
    """
    disk.make_directory(directory)
    disk.sync_directory(directory.parent)
    lock = _lock(directory, disk)
    try:
        # A killed process may have renamed a file without syncing the directory: the new name is seen
        # now, yet a loss of power would still undo it, and with it all that is about to be appended.
        disk.sync_directory(directory)
        _finish_replacing(directory, disk)
        wal = Wal(directory, identity, disk)
        recovered = _recover(directory, wal, disk)
        disk.stamp(directory / STAMP)
    except BaseException:
        disk.close(lock)
        raise
    return Storage(directory, wal, disk, lock), recovered


def inspect_storage(
    directory: Path, identity: Identity, disk: Disk
) -> tuple[LogImage, Snapshot | None, tuple[str, ...]]:
    """Return the log, Raft snapshot and founders of a stopped node. Raises like `open_storage`."""
    lock = _lock(directory, disk)
    try:
        _finish_replacing(directory, disk)
        wal = Wal(directory, identity, disk)
        opened, snapshot = wal.open(), _newest_snapshot(directory, disk, [])
    finally:
        disk.close(lock)
    image = blank_image() if opened is None else opened[0]
    return join(image, snapshot, str(directory)), snapshot, wal.found_voters


def replace_storage(
    directory: Path, identity: Identity, disk: Disk, image: LogImage, snapshot: Snapshot
) -> None:
    """Atomically replace the log and Raft snapshot in a directory that is not in use.

    The directory itself is not replaced, because it may be a mount point.
    """
    building = directory / "building"
    shutil.rmtree(building, ignore_errors=True)
    storage, _ = open_storage(building, identity, disk)
    try:
        storage.perform(StoreSnapshot(snapshot))
        storage.perform(RewriteLog(image))
    finally:
        storage.close()
    disk.sync_directory(directory.parent)
    disk.replace(building, directory / f"{_NEXT}{snapshot.membership.timeline}")
    disk.sync_directory(directory)
    _finish_replacing(directory, disk)


def _finish_replacing(directory: Path, disk: Disk) -> None:
    """Complete a pending `replace_storage`: move the old log out, then the new one in.

    The name of the new log's directory shows which phase is in progress.
    """
    incoming = directory / "incoming"
    for name in disk.names(directory):
        if name.startswith(_NEXT):
            _move_log(directory, directory / f"before-{name.removeprefix(_NEXT)}", disk)
            disk.replace(directory / name, incoming)
            disk.sync_directory(directory)
    if incoming.name in disk.names(directory):
        _move_log(incoming, directory, disk)
        shutil.rmtree(incoming)


def _move_log(source: Path, target: Path, disk: Disk) -> None:
    for name in disk.names(source):
        if name.startswith(("log-", "snapshot-", COPIED, QUARANTINED, STAMP)):
            disk.make_directory(target)
            disk.replace(source / name, target / name)
            disk.sync_directory(target)
    disk.sync_directory(source)


def quarantine_advice(reason: str, directory: Path) -> str:
    return (
        f"{reason} To rejoin the others, move {directory} away and start this node again: it keeps its other files, "
        "and gets the log from them. Keep that directory until you know that nothing in it is needed"
    )


def _lock(directory: Path, disk: Disk) -> int:
    """Lock the directory and return the descriptor, or raise StorageInUse.

    This waits briefly, because a killed process holds its lock until its last disk call returns.
    """
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            return disk.lock(directory / "lock")
        except BlockingIOError as error:
            if time.monotonic() > deadline:
                raise StorageInUse(
                    f"{directory} is in use by another process; "
                    "two nodes must not share a data directory"
                ) from error
            time.sleep(0.05)


def _recover(directory: Path, wal: Wal, disk: Disk) -> Recovered:
    notes: list[str] = []
    names = disk.names(directory)
    if QUARANTINED in names:
        reason = disk.read(directory / QUARANTINED).decode(errors="replace")
        raise StorageCorrupt(quarantine_advice(reason, directory))
    for name in names:
        if name.endswith(".snap.tmp"):
            disk.remove(directory / name)
    opened = wal.open()
    snapshot = _newest_snapshot(directory, disk, notes)
    if opened is None:
        if snapshot is not None:
            raise StorageCorrupt(
                f"{directory} has a snapshot but no log: term and vote are lost. Move the whole "
                "directory away; the node then starts empty and catches up before it votes"
            )
        image = blank_image()
        wal.rewrite(image)
        return Recovered(image, None, ["started with an empty log"])
    image, cut_bytes = opened
    if cut_bytes:
        notes.append(f"cut {cut_bytes} bytes of an unfinished write off the end of the log")
    if not _has_membership(image, snapshot):
        recorded = wal.found_voters or _infer_voters(image, snapshot)
        refuse_other_voters(recorded, wal.identity, str(directory))
    signs = _signs_of_a_copy(directory, names, disk)
    if wal.found_copy or signs:
        notes.append("it is a copy, so it does not count towards a quorum until it has caught up")
        # Even an unproven copy needs a new nonce: the original may have been proven since.
        image.nonce = NEW_COPY if image.proven or is_copy(image.nonce) else 0
        image.proven = False
    joined = join(image, snapshot, str(directory))
    if joined is not image:
        notes.append(f"the log restarts at snapshot {joined.anchor_index}")
    wal.rewrite(joined)
    for name in signs:
        disk.remove(directory / name)
    return Recovered(joined, snapshot, notes)


def _signs_of_a_copy(directory: Path, names: list[str], disk: Disk) -> list[str]:
    """Return the names of the marker files that show the directory to be a copy."""
    signs = [COPIED] if COPIED in names else []
    line = disk.read(directory / STAMP) if STAMP in names else b""
    is_whole = line.endswith(b"\n") and b"\0" not in line  # it is never synced
    if is_whole and line[:-1] != disk.fingerprint(directory / STAMP).encode():
        signs.append(STAMP)
    return signs


def _has_membership(image: LogImage, snapshot: Snapshot | None) -> bool:
    if snapshot is not None and snapshot.membership.voters:
        return True
    return any(command[:1] == MEMBERS for command, _, _ in image.entries)


def refuse_other_voters(recorded: Iterable[str], identity: Identity, where: str) -> None:
    """Raise StorageCorrupt if the log's `recorded` founding voters differ from the configured ones. The check passes if
    either set is empty.

    Majorities of two voter sets need not overlap: each could elect a leader and acknowledge without
    the other.
    """
    before, now = sorted(recorded), list(identity.voters)
    if before and now and before != now:
        raise StorageCorrupt(
            f"{where} is of a cluster with the voters {', '.join(before)}, but this node was given the "
            f"voters {', '.join(now)}. List the former in --peers again. Further hosts join as learners "
            "(--join); 'distroml voter add' and 'distroml voter remove' change the voters"
        )


def _infer_voters(image: LogImage, snapshot: Snapshot | None) -> Iterable[str]:
    """Infer the voters of a log from an older version, which did not record them in its header."""
    if snapshot is not None:
        return snapshot.voters
    founding = [command for command, index, _ in image.entries if index == FIRST_INDEX + 1]
    return nonces_in(founding[0]) if founding else ()


def join(image: LogImage, snapshot: Snapshot | None, where: str) -> LogImage:
    """Reconcile the log with the newest Raft snapshot; return `image` itself if it needs no change.

    Hazard S2: after a crash between "snapshot stored" and "log rewritten" the log still starts
    before the snapshot. Its tail is acknowledged state and is kept if it holds the snapshot's
    (index, term) (Raft, section 7: "retain log entries following it"). Hazard L6: a log that starts
    after the newest snapshot lacks entries; refuse, never guess.
    """
    covered = FIRST_INDEX if snapshot is None else snapshot.index
    if image.anchor_index > covered:
        raise StorageCorrupt(
            f"{where}: the log starts after entry {image.anchor_index}, but the newest readable "
            f"snapshot ends at entry {covered}; the entries between are gone. Move the whole "
            "directory away; the node then starts empty and catches up before it votes"
        )
    if snapshot is None:
        return image
    position = snapshot.index - image.anchor_index
    if position < len(image.entries) and image.entries[position][2] == snapshot.term:
        return image
    return LogImage(
        entries=[(NO_OP, snapshot.index, snapshot.term)],
        term=max(image.term, snapshot.term),
        vote=image.vote if image.term >= snapshot.term else None,
        proven=image.proven,
        nonce=image.nonce,
        held=image.held,
    )


def _newest_snapshot(directory: Path, disk: Disk, notes: list[str]) -> Snapshot | None:
    """Return the newest intact Raft snapshot. `join` checks later that it is new enough for the log."""
    for index, _, path in reversed(_snapshot_files(disk, directory)):
        try:
            return decode_file(disk.read(path), str(path))
        except StorageCorrupt as error:
            notes.append(f"snapshot {index} is unusable: {error}")
    return None
