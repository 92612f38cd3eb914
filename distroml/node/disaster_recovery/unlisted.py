"""Preserves local files that a lost cluster wrote after the state that was restored or revived.

Blobs and histories unknown to that state would be garbage collected. Once per restore or revival, they are hard-linked
into a directory named ``unlisted``, and the directories of unknown runs get that word as a suffix. Checkpoints stay in
place. The node then records all of these as loose files.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

from distroml.common.files import sync_directory
from distroml.consensus.accounting.inventory import loose_trees, recorded_runs
from distroml.consensus.raft.storage.disk import RealDisk, write_atomically
from distroml.consensus.state import ClusterState
from distroml.errors import Unavailable
from distroml.model import trees
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.backup_files import trees_on_disks
from distroml.runtime.history.records import valid_id
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.disk import Disk
from distroml.runtime.workspace.workdir.layout import UNLISTED

_NOTE = "unlisted-for"
"""The file in the data directory with the log index of the last restore or revival handled."""

_log = logging.getLogger("distroml.node")


class Unlisted:
    """Protects this node's runs, histories and blobs that a restored state does not list.

    All methods are idempotent.
    """

    def __init__(self, config: NodeConfig, disk: Disk) -> None:
        self._config, self._disk = config, disk
        self._note = config.data_dir / _NOTE
        self._started_ns = time.time_ns()
        self._named: list[str] | None = None
        """The trees that the state referenced at registration, held until ``blobs`` has run."""
        self._done_for = self._note.read_bytes() if self._note.exists() else b""
        self._turn = asyncio.Lock()
        self.has_kept_runs = False
        """Whether ``runs`` has finished, after which the remaining directories of unknown runs may be deleted."""

    def runs(self, state: ClusterState) -> None:
        """Rename the directories of unknown runs so that they are not deleted.

        Call this with the first up-to-date state. It may raise OSError.
        """
        if self._due(state):
            known = {job.run_id for job in state.jobs.values()} | recorded_runs(state).keys()
            for path in sorted((self._config.data_dir / "runs").glob("run-*")):
                if path.name not in known and not path.suffix:
                    # After a second restore, the same run may be unknown once more.
                    target = path.with_suffix(f".{state.refoundings[-1].index}.{UNLISTED}")
                    path.rename(target)
                    sync_directory(target.parent)
                    _log.warning("the directory of an unknown run is kept as %s", target)
        self.has_kept_runs = True

    def history(self, state: ClusterState) -> None:
        """Hard-link the histories of unknown jobs into the ``unlisted`` directory.

        Call this with the first up-to-date state, before histories are swept. It may raise OSError.
        """
        if not self._due(state):
            return
        source, target = self._config.data_dir / "history", self._config.data_dir / UNLISTED
        for job_id in filter(valid_id, set(os.listdir(source)) - state.jobs.keys()):
            _link((source / job_id).iterdir(), target / job_id)
            _log.warning("the history of job %s is kept in %s", job_id, target)
        self._named = [name for job in state.file_owners() for name in trees_on_disks(job)]
        self._named += roots.indexes_of(state) + loose_trees(state)

    async def blobs(self, state: ClusterState) -> None:
        """Hard-link unreferenced blobs into the ``unlisted`` directory, ahead of garbage collection.

        Raise Unavailable if ``history`` has not run yet, and StoreError on disk errors.
        """
        async with self._turn:
            if not (due := self._due(state)):
                return
            if self._named is None:
                raise Unavailable("this node is not registered yet")
            disk, target = self._disk, self._config.store_dir / UNLISTED
            needed = await disk.blobs_of(self._named)
            unknown = [
                disk.blobs.path(name)
                for name, claimed_ns in (await disk.run(disk.blobs.listing)).items()
                if trees.is_name(name) and name not in needed and claimed_ns < self._started_ns
            ]
            if unknown:
                await disk.run(_link, unknown, target)
                _log.warning("%d files that no job names are kept in %s", len(unknown), target)
            await disk.run(write_atomically, RealDisk(), self._note, due)
            self._done_for, self._named = due, None

    def _due(self, state: ClusterState) -> bytes:
        """Return the marker content for a restore or revival that is not handled yet, else b""."""
        newest = b"%d\n" % state.refoundings[-1].index if state.refoundings else b""
        return b"" if newest == self._done_for else newest


def _link(files: Iterable[Path], directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for file in files:
        target = directory / file.name
        target.unlink(missing_ok=True)
        try:
            target.hardlink_to(file)
        except OSError:  # not every file system supports hard links
            shutil.copyfile(file, target)
    sync_directory(directory)
    sync_directory(directory.parent)
