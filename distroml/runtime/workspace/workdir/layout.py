"""The layout of a run's directory on a node, and the file lock that its workers share."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from distroml.common.files import replacing

LOCK_POLL_S = 0.002
MAX_MARK_BYTES = 64
HANDOVER_RESERVE_BYTES = 2**30
"""The disk space that files for other nodes leave free. They only save time, while a script's saves need room."""
UNLISTED = "unlisted"
"""The directory name, and run directory suffix, for files that a restored cluster has no record of."""
_OWN_NAMES = frozenset(
    {"files", "code", "code.lock", "keeping", "set-aside", "programs", "workers", "store", "blobs"}
)
"""The entries that nodes and workers themselves create in a run's directory."""

Check = Callable[[], None]
"""A callback invoked periodically during a long operation, which it can abort by raising."""


class RunDirectory:
    """The paths in a run's directory that hold the job's files and their backup state."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.files = root / "files"
        """The working directory of all scripts on this node."""
        self.code = root / "code"
        """The directory with only the submitted code, used by adapter jobs."""
        self.keeping = root / "keeping"
        self.ledger = self.keeping / "ledger"
        self.lock = self.keeping / "lock"
        """The lock file held by the one worker that may change the snapshot record (``ledger``)."""
        self.boundaries = self.keeping / "boundaries"
        """The step counters of training processes. Any change here wakes the worker that holds the lock."""
        self.wanted = self.boundaries / "wanted"
        """The file that a worker creates to request the lock."""
        self.agreed = self.keeping / "agreed"
        """The file with the time up to which saves are in a directory snapshot that all nodes agree on."""
        self.kept = self.keeping / "kept"
        """The file with the file system time up to which scripts need not wait for their saves to be committed."""
        self.stored = self.keeping / "stored"
        """The file that lists the newest committed files; see ``backup.stored``."""
        self.versions = self.keeping / "versions"
        """The directory of local file copies for rollback, named by content hash."""
        self.writers = self.keeping / "writers"
        self.originals = self.keeping / "originals"
        self.nodes = self.keeping / "nodes.json"
        """The file that tells scripts where each node of a multi-node job serves its working directory."""
        self.memory = self.keeping / "memory"
        """The directory of the workers' sockets, from which scripts get their memory snapshots."""
        self.state = self.keeping / "state"
        """The directory with the files of a kept state, while they are stored or loaded."""
        self.transfers = self.keeping / "transfers"
        """The directory for files that are being received from another node."""
        self.handover = self.keeping / "handover"
        """The directory of files that this node serves to those that may take over ranks."""
        self.external = self.keeping / "external"
        """The settings file that exists only if scripts run in the node's ``script_dir``."""
        self.journals = self.keeping / "journals"
        """Each process's journal of what it wrote to an external working directory."""
        self.reads = self.keeping / "reads"
        """Each process's record of the saves that it has read from an external working directory since a restart."""
        self.only_copy = self.keeping / "only-copy"
        """The marker of files that are not backed up. It preserves the directory for as long as the job is known."""
        self.set_aside = root / "set-aside"
        """Files displaced by restarts. Until they are committed, they also preserve the run's directory."""

    def can_hand_over(self, size_bytes: int) -> bool:
        """Return whether the disk has room to spare for a file in ``handover``."""
        return shutil.disk_usage(self._root).free >= size_bytes + HANDOVER_RESERVE_BYTES

    def mark_kept(self, until_ns: int) -> None:
        _mark(self.kept, until_ns)

    def mark_agreed(self, until_ns: int) -> None:
        _mark(self.agreed, until_ns)

    def awaited_commit(self) -> tuple[int, int] | None:
        """Return ``since`` and ``sequence`` of the commit after which the directory may be deleted.

        Returns None unless the ``only_copy`` marker names such a commit.
        """
        with contextlib.suppress(OSError, ValueError), self._keeping_descriptor() as keeping:
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
            mark = os.open(self.only_copy.name, flags, dir_fd=keeping)
            try:
                since, sequence = os.read(mark, MAX_MARK_BYTES).split()
            finally:
                os.close(mark)
            return int(since), int(sequence)
        return None

    def unmark_only_copy(self) -> None:
        with contextlib.suppress(OSError), self._keeping_descriptor() as keeping:
            os.unlink(self.only_copy.name, dir_fd=keeping)

    @contextlib.contextmanager
    def _keeping_descriptor(self) -> Iterator[int]:
        """Open the backup state directory without following a symlink: an isolated job owns it and the agent is root."""
        descriptor = os.open(self.keeping, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def strays(self) -> list[str]:
        """Return the names of entries that the job created next to its working directory.

        These also prevent the deletion of the run's directory.
        """
        try:
            return sorted(set(os.listdir(self._root)) - _OWN_NAMES)
        except (FileNotFoundError, NotADirectoryError):
            return []

    @property
    def is_unlisted(self) -> bool:
        """Whether the directory belongs to a run that the restored cluster has no record of."""
        return self._root.suffix == f".{UNLISTED}"

    def loose_names(self) -> tuple[str, ...]:
        """Return the names of the entries that may contain uncommitted files."""
        is_uncommitted = self.is_unlisted or self.only_copy.exists()
        own = (self.files, self.set_aside) if is_uncommitted else (self.set_aside,)
        return (*(path.name for path in own if path.exists()), *self.strays())


@contextlib.contextmanager
def locked(path: Path, check: Check) -> Iterator[None]:
    """Lock ``path`` exclusively, across threads and processes."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                check()
                time.sleep(LOCK_POLL_S)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a child that is being started has the descriptor too


def remove(path: Path) -> None:
    """Remove a file, symlink or directory tree if it exists, even if read-only. Symlinks are not followed."""
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    path.chmod(stat.S_IRWXU)
    for parent, directories, _ in os.walk(path):
        for inner in (Path(parent, name) for name in directories):
            if not inner.is_symlink():
                inner.chmod(stat.S_IRWXU)
    shutil.rmtree(path)


def _mark(path: Path, until_ns: int) -> None:
    with replacing(path, path.with_suffix(".next")) as following:
        following.write_text(str(until_ns))
