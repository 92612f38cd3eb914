"""Moving a job's kept state between a node's arenas, the cluster's blobs and a directory from which ranks load it."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from blake3 import blake3

from distroml import __version__
from distroml.model import KeptFolder
from distroml.model.jobs.saved import KEPT_STATE, StatePart
from distroml.model.trees import Entry, tree_of
from distroml.runtime.checkpoint.kept import format
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import Origin, State, StateName
from distroml.runtime.control.messages import KeepState, NeedState, WorkerPlan
from distroml.runtime.control.worker_side.file_requests import Supply
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.plans import Label
from distroml.runtime.script.worker.memory import writing
from distroml.runtime.storage.blobs.local.directory import BlobDirectory, MissingBlob
from distroml.runtime.workspace.workdir.backup.versions import Versions
from distroml.runtime.workspace.workdir.code import fetching
from distroml.runtime.workspace.workdir.layout import Check, RunDirectory, locked, remove


class StoredStates:
    """A worker's access to its job's kept states. The workers of a node take turns, and repeat none of the work.

    Methods raise ``DistroMLError`` or ``OSError``, and whatever their ``check`` raises.
    """

    def __init__(self, plan: WorkerPlan, supply: Supply) -> None:
        self._node, self._supply, self._blobs = plan.node, supply, BlobDirectory(plan.blob_dir)
        self._root = RunDirectory(Path(plan.run_dir)).state
        self.place = self._root / "fetched"
        """The state directory that ``fetch`` fills."""

    def store(
        self,
        generation: int,
        arenas: Sequence[Arena],
        label: Label,
        ranks: Collection[int],
        check: Check,
    ) -> KeptFolder:
        """Commit what the arenas have of some ranks, unless the job has no need of it, and return the job's folder."""
        with locked(self._root / "lock", check):
            known = self._supply.files(NeedState(), check)
            snapshot = label.generation, label.serial, label.rank_count
            has_own = any((self._node, snapshot) == (part.node, part.snapshot) for part in known.folder.states)  # fmt: skip
            is_old = any(part.snapshot >= snapshot for part in known.state if part in known.folder.states)  # fmt: skip
            if has_own or is_old or label.generation < known.folder.states_since:
                return known.folder
            part = self._write(arenas, label, ranks, check)
            if part is None:
                return known.folder
            return self._supply.files(KeepState(generation=generation, part=part), check).folder

    def fetch(self, rank: int, check: Check) -> None:
        """Put the files that a rank reads into ``place``. Rank 0 finds the state, so it gets all rank files."""
        with locked(self._root / "lock", check):
            for part in self._supply.files(NeedState(), check).state:
                if rank != 0 and rank not in part.ranks:
                    continue
                name = StateName(0, part.generation, part.serial, part.step)
                paths = [format.rank_path(name, other, part.rank_count) for other in part.ranks]
                self._place(part.tree, paths, check)
                if rank in part.ranks:
                    file = StateFolder(str(self.place)).open(State(name, part.rank_count, []), rank)
                    self._place(part.tree, [pack.path for pack in file.header.packs], check)

    def discard_fetched(self) -> None:
        with suppress(OSError):  # another worker of the node is at it
            remove(self.place)

    def _write(
        self, arenas: Sequence[Arena], label: Label, ranks: Collection[int], check: Check
    ) -> StatePart | None:
        """Write the ranks that are whole into the node's blobs, and return that part, or None if there is no such rank."""
        draft = self._root / "draft"
        remove(draft)
        try:
            folder = StateFolder(str(draft / KEPT_STATE))
            to = writing.Destination(folder, 0, Origin(version=__version__), check)
            writing.write(to, arenas, label, ranks)
            if not (states := folder.states()):
                return None
            entries = []
            for path in (f"{KEPT_STATE}/{path}" for path in folder.store.list("")):
                check()
                with (draft / path).open("rb") as file:
                    blob = hashlib.file_digest(file, blake3).hexdigest()  # type: ignore[type-var]
                    entries.append(Entry(path=path, blob=blob, size_bytes=file.tell()))
                (draft / path).replace(draft / blob)
            tree = tree_of(entries)
            Versions(draft, self._blobs).hand_over(tree.blobs, verify=False)
        finally:
            remove(draft)
        return StatePart(
            node=self._node,
            tree=self._blobs.put_tree(tree),
            generation=label.generation,
            serial=label.serial,
            step=label.step,
            rank_count=label.rank_count,
            ranks=tuple(sorted(set(range(label.rank_count)) - set(states[0].missing))),
        )

    def _place(self, tree: str, paths: Collection[str], check: Check) -> None:
        targets = {f"{KEPT_STATE}/{path}": self.place / path for path in paths}
        targets = {path: target for path, target in targets.items() if not target.exists()}
        request = NeedState(tree=tree, paths=tuple(targets))
        if targets:
            fetching(lambda: self._link(tree, targets), lambda: self._supply.files(request, check))

    def _link(self, tree: str, targets: Mapping[str, Path]) -> None:
        """Give verified blobs the names in ``targets``, or raise ``MissingBlob``."""
        for entry in self._blobs.read_tree(tree).entries:
            if (target := targets.get(entry.path)) is None or target.exists():
                continue
            if not self._blobs.verify(entry.blob):
                raise MissingBlob(f"This node has no intact copy of {entry.path}.")
            target.parent.mkdir(parents=True, exist_ok=True)
            try:
                target.hardlink_to(self._blobs.path(entry.blob))
            except OSError:  # another file system
                self._blobs.copy_to(entry.blob, target)
