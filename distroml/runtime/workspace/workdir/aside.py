"""Files that a restart displaced from the working directory. They stay on the node until committed."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path

from distroml.model import KeptFolder
from distroml.model.trees import encode, name_of, path_problem, tree_of
from distroml.runtime.workspace.workdir.backup.capturing import MAX_FILES
from distroml.runtime.workspace.workdir.backup.ledger import Ledger
from distroml.runtime.workspace.workdir.backup.versions import Versions
from distroml.runtime.workspace.workdir.detection.leases import LeasedFile
from distroml.runtime.workspace.workdir.detection.scanning import Scanner
from distroml.runtime.workspace.workdir.layout import RunDirectory, remove
from distroml.runtime.workspace.workdir.merge import Entries, without_clashes


class DisplacedFiles:
    """Manages a run's displaced files on one node. Only the worker that holds the directory's lock may use it."""

    def __init__(self, run: RunDirectory, versions: Versions, node: str) -> None:
        self._run, self._versions, self._node = run, versions, node

    def move(self, path: str, generation: int) -> None:
        """Move a file out of the working directory with a rename, which needs no copy or extra space."""
        target = self._run.set_aside / str(generation) / self._node / path
        target.parent.mkdir(parents=True, exist_ok=True)
        (self._run.files / path).rename(target)

    def mark_exports(self, paths: Collection[str], ledger: Ledger) -> None:
        """Record that these displaced files of the current generation are finished results."""
        ledger.exports |= {f"{ledger.generation}/{self._node}/{path}" for path in paths}

    def copy(self, paths: Collection[str], ledger: Ledger, exports: Collection[str] = ()) -> bool:
        """Record copies of files as displaced, leaving the originals in place; return whether all were recorded.

        ``exports`` names those of ``paths`` that are finished results rather than parts of an interrupted save.
        """
        prefix = f"{ledger.generation}/{self._node}"
        ledger.exports -= {f"{prefix}/{path}" for path in paths}
        self.mark_exports(exports, ledger)
        for path in paths:
            self._add(f"{prefix}/{path}", self._run.files / path, ledger)
        return all(f"{prefix}/{path}" in ledger.set_aside for path in paths)

    def gather(self, ledger: Ledger) -> None:
        """Add the files that ``move`` displaced to the snapshot record, so that they are committed.

        Files that exceed ``MAX_FILES`` or cannot be copied remain only on this node.
        """
        for path in (
            Scanner(self._run.set_aside, ["*"]).scan().files.keys() - ledger.set_aside.keys()
        ):
            self._add(path, self._run.set_aside / path, ledger)

    def is_committed(self, ledger: Ledger, committed: KeptFolder) -> bool:
        """Return whether all displaced files in the snapshot record are part of ``committed``.

        Commits omit them below cluster level 8, and once a job has too many.
        """
        if not ledger.set_aside or not committed.set_aside:
            return not ledger.set_aside
        trees = (
            tree_of(without_clashes(entries).values())
            for entries in ledger.set_aside_trees.values()
        )
        return {name_of(encode(tree)) for tree in trees} <= {
            record.tree for record in committed.set_aside
        }

    def drop_committed(self, ledger: Ledger, committed: KeptFolder) -> None:
        entries = ledger.set_aside
        if not entries or not self.is_committed(ledger, committed):
            return
        for path in without_clashes(entries):
            with contextlib.suppress(NotADirectoryError, IsADirectoryError):
                (self._run.set_aside / path).unlink(missing_ok=True)
        if not Scanner(self._run.set_aside, ["*"]).scan().files:
            remove(self._run.set_aside)
        ledger.exports -= entries.keys()
        ledger.set_aside = Entries()

    def _add(self, path: str, source: Path, ledger: Ledger) -> None:
        if len(ledger.set_aside) < MAX_FILES and not path_problem(path):
            with contextlib.suppress(OSError, UnicodeError), LeasedFile(source) as file:
                ledger.set_aside[path] = self._versions.add(path, file, file.stamp)
                ledger.revision += 1
