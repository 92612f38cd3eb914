"""Prepares a node's working directory for a generation, keeping it or rolling back to a directory snapshot."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection
from typing import NamedTuple

from distroml.errors import DistroMLError
from distroml.model import Basis, KeptFolder, Moment
from distroml.model.trees import Tree, parents_of
from distroml.runtime.control.messages import Join, NeedCode, NeedFolder
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.storage.blobs.local.directory import MissingBlob
from distroml.runtime.workspace.workdir import agreement, merge, older_parts
from distroml.runtime.workspace.workdir.arranging import Arrangement
from distroml.runtime.workspace.workdir.backup.copier import Snapshotter
from distroml.runtime.workspace.workdir.backup.ledger import Ledger, Version, load, store
from distroml.runtime.workspace.workdir.backup.notices import log_paths, log_set_aside
from distroml.runtime.workspace.workdir.backup.publishing import offer_of
from distroml.runtime.workspace.workdir.backup.stored import note_stored
from distroml.runtime.workspace.workdir.code import fetching, place
from distroml.runtime.workspace.workdir.detection import names, shards
from distroml.runtime.workspace.workdir.detection.evidence import ExitAssessment, unfinished
from distroml.runtime.workspace.workdir.detection.leases import file_time_ns
from distroml.runtime.workspace.workdir.detection.scanning import Listing
from distroml.runtime.workspace.workdir.detection.writers import runs
from distroml.runtime.workspace.workdir.layout import Check
from distroml.runtime.workspace.workdir.merge import Entries
from distroml.runtime.workspace.workdir.site import WorkdirContext

_FAILED = "the script failed at its start, and the newest ones may be an incomplete save"
_JOINED = "a new process had not caught up with the others"
NEVER_NS = 2**63 - 1


class Restart(NamedTuple):
    """Facts about the previous generation, which the ranks exchange before restoring the directory."""

    survivors: Collection[str] = ()
    """The nodes on which a script survived with its state."""
    failed_at_start: bool = False
    """Whether a script failed by itself before its first step, with a different error than last time."""
    is_joined: bool = False
    """Whether a new process on this node will run its script from the top to catch up with survivors."""
    keeps_saves: bool = False
    """Whether the ranks waited after each save until it was committed."""
    is_from_memory: bool = False
    """Whether the scripts may resume from a memory snapshot."""


class Restorer:
    """Restores one node's working directory to a consistent state at the start of a generation.

    Only the worker that holds the directory's lock may use it. Any method may be interrupted at any point and repeated
    by another worker.
    """

    def __init__(self, site: WorkdirContext, join: Join, restart: Restart, check: Check) -> None:
        self._site, self._join, self._restart, self._check = site, join, restart, check
        self._ledger = load(site.run)
        self._moved: list[str] = []
        """Files displaced on this node that are not yet reported in the job's log."""
        self._copier: Snapshotter = site.copier(self._ledger)
        self._has_survivors = site.plan.node in restart.survivors
        self._left: ExitAssessment | None = None
        self._exports: Collection[str] = ()
        """The files that the previous scripts had finished since the last snapshot."""
        self._snapshot = self._ledger.entries
        self._unfinished = ""
        """Why the files on a node with survivors are an incomplete save, which stays on disk but is not backed up yet.
        """
        self._former_code = ""
        self._lacks_blobs = self._omits_shards = False
        self._is_listed = False
        """Whether the listing in ``_left`` still matches the directory."""

    def judge(self) -> None:
        """Determine whether the previous generation's scripts stopped in the middle of a save.

        On a node with survivors, also roll back the files that a dying process truncated.
        """
        if self._ledger.scripts:
            self._left, self._is_listed = self._copier.assess(), True
            # With survivors, an unfinished save is incomplete however old it is: the step and its save will be
            # repeated.
            is_saving = self._left.changes.is_being_saved(self._site.boundaries.read())
            if self._restart.survivors and is_saving and not self._left.doubt:
                self._left = self._left._replace(doubt="a rank was saving")
            self._exports = set(self._copier.exports(self._left))
            if self._has_survivors:
                self._unfinished = self._left.doubt if self._is_cut_short(self._left) else ""
                self._left = self._without_torn(self._left)
            elif self._left.doubt:
                self._copier.recorder.withdraw_presumed(self._left.changes)

    def resume_locally(self) -> bool:
        """Resume from local files without copying or committing; return whether that was possible.

        This requires that the node has all ranks and also had them in the previous generation, so no other node has
        newer files.
        """
        ledger, join, left = self._ledger, self._join, self._left
        if left is None or not (
            ledger.node_count == join.node_count == 1 and ledger.generation == join.generation - 1
        ):
            return False
        entries, fallback = ledger.entries, ledger.fallback
        falls_back = (
            self._restart.failed_at_start and fallback is not None and not self._has_survivors
        )
        stays = not (left.doubt or falls_back)
        if falls_back:
            entries, fallback = fallback or {}, None
        else:
            moments = ledger.moments
            if stays and left.changes.has_save and not self._unfinished:
                moments.append(
                    Moment(basis=left.basis, last_step=self._site.boundaries.read().steps)
                )
            at = len(moments) - 1
            if (before := agreement.fallback_in(moments, at)) < at:
                fallback = ledger.versions[before].entries
        changes = left.changes
        spared = {*changes.files, *changes.made, *changes.deleted} if stays else set()
        if not stays:
            self._mark_assessed()
        try:
            set_aside = fetching(lambda: self._arrange(entries, spared, {}), lambda: self._fetch(0))
        except MissingBlob:
            return False
        self._say(set_aside, _FAILED if falls_back else left.doubt)
        self._begin(ledger.since or join.generation, ledger.base, fallback, left if stays else None)
        return True

    def commit(self) -> int:
        """Try to commit this node's files, and return a log index at which other nodes see its latest commit."""
        site, ledger, left = self._site, self._ledger, self._left
        if left is not None and not left.doubt and not self._unfinished:
            if not self._copier.snapshot_after_exit(left):
                self._left = left._replace(doubt="its newest files could not be copied")
            with contextlib.suppress(OSError):  # a full disk may have space once files are gone
                store(site.run, ledger)
        if ledger.since:
            try:
                if site.publisher.publish(offer_of(ledger), self._join.generation, self._check):
                    ledger.committed = ledger.revision
            except (DistroMLError, OSError) as error:
                say(f"distroml: the files go back to those that all nodes can have: {error}")
        return site.publisher.committed.index

    def take_union(self, index: int) -> int:
        """Restore the merged files of all nodes as of log ``index`` or later; return the last included commit's index."""
        self._mark_assessed()
        return fetching(lambda: self._take(self._fetch(index)), lambda: None)

    def start_clock(self) -> None:
        """Set the origin of snapshot times. Call right after the ranks of all nodes have left a barrier."""
        self._ledger.began_s = time.monotonic()
        store(self._site.run, self._ledger)

    def _mark_assessed(self) -> None:
        """Record that the previous scripts' files were assessed, so later changes are not attributed to them."""
        if self._ledger.scripts:
            self._ledger.scripts = 0
            with contextlib.suppress(OSError):  # a full disk may have space once files are gone
                store(self._site.run, self._ledger)

    def _is_cut_short(self, left: ExitAssessment) -> bool:
        """Return whether a save was really interrupted, rather than merely paused while survivors wait."""
        site, ledger = self._site, self._ledger
        ranks, records = site.boundaries.read(), site.writers(ledger).records()
        have_survived = sum(runs(record.pid) for record in records) >= ledger.scripts
        return (
            not have_survived
            or left.changes.is_being_saved(ranks)
            or bool(unfinished(ledger, left.changes, ranks))
        )

    def _without_torn(self, left: ExitAssessment) -> ExitAssessment:
        """Roll back only the files that a process's death truncated, and return the updated assessment.

        Everything that survivors wrote stays, because they will not write it again.
        """
        site, ledger, changes = self._site, self._ledger, left.changes
        for path in filter(self._copier.finder.is_abandoned, left.torn):
            site.aside.move(path, ledger.generation)
            self._moved.append(path)
            del changes.written[path], changes.listing.files[path]
            if entry := ledger.entries.get(path):
                with contextlib.suppress(MissingBlob):
                    place(entry, site.run.files, site.versions.holder_of(entry))
                if stamp := site.scanner.stamp(path):
                    ledger.settled[path] = changes.listing.files[path] = stamp
        # Scripts delete their oldest save by its time, and one that a death left half deleted would seem the newest.
        filled = {
            parent for path in (*changes.written, *changes.made) for parent in parents_of(path)
        }
        emptied = {parent for path in changes.deleted for parent in parents_of(path)}
        for path in emptied - filled:
            if entry := ledger.entries.get(path):
                with contextlib.suppress(OSError):
                    os.utime(site.run.files / path, ns=(entry.modified_ns, entry.modified_ns))
        return left._replace(doubt="")

    def _fetch(self, index: int) -> KeptFolder:
        supply = self._site.link.supply
        if self._lacks_blobs:
            supply.files(NeedCode(), self._check)
        ranks = tuple(self._own_ranks()) if self._join.node_rank else ()
        response = supply.files(NeedFolder(index=index, ranks=ranks), self._check)
        self._former_code, self._omits_shards = response.former_code, response.omits_shards
        if response.warning and self._join.rank == 0:
            self._site.notices.say("inherited", response.warning)
        return response.folder

    def _own_ranks(self) -> list[int]:
        return [rank for rank, node in enumerate(self._join.nodes) if node == self._site.plan.node]

    def _take(self, folder: KeptFolder) -> int:
        """Restore the directory from the committed ``folder``, reset the snapshot record, and return the log index."""
        site, ledger = self._site, self._ledger
        trees = {name: site.versions.blobs.read_tree(name) for name in folder.working_trees}
        entries, fallback, falls_back = self._choose(folder, trees)
        is_inherited = bool(folder.parts) and not folder.since
        displaced = {} if is_inherited else merge.displaced_entries(folder, trees, entries)
        if falls_back:
            displaced |= merge.set_aside(
                merge.missing_from(merge.base_of(folder, trees).values(), entries),
                folder.since,
                "all",
            )
        if self._restart.survivors and self._join.node_rank == 0:
            self._say_lost(folder)
        self._adopt(folder, entries, is_inherited=is_inherited)
        if is_inherited:
            entries = self._without_shipped(entries)
        in_log = ledger.entries if ledger.committed == ledger.revision else ledger.base
        ranks = self._own_ranks() if self._omits_shards else ()
        omitted = shards.of_other_ranks(trees.values(), ranks)
        own = _without(entries, omitted)
        set_aside = self._arrange(
            own, self._spared(own), in_log, only_grown=not self._has_survivors
        )
        # A live node may have displaced a newer local version under the same name, which must not be overwritten.
        others = set(self._join.nodes) - {site.plan.node}
        ledger.set_aside |= {
            path: entry
            for path, entry in displaced.items()
            if path.split("/")[1] not in others and not os.path.lexists(site.run.set_aside / path)
        }
        ledger.exports |= {
            path
            for path in displaced.keys() & ledger.set_aside.keys()
            if names.checkpoint_of(path.split("/", 2)[2]) is None
        }
        set_aside += [path.split("/", 2)[2] for path in displaced if self._join.node_rank == 0]
        doubt = self._left.doubt if self._left else ""
        self._say(set_aside, _FAILED if falls_back else doubt)
        self._begin(self._join.generation, entries, fallback and _without(fallback, omitted), None)
        note_stored(site.run, self._ledger, entries)
        return folder.index

    def _say_lost(self, folder: KeptFolder) -> None:
        for part in folder.parts:
            if part.node not in self._join.nodes:
                saves = (
                    " Saves of weights had been copied, or are repeated."
                    if self._restart.keeps_saves
                    else ""
                )
                say(
                    f"distroml: what was written on node '{part.node}' in its last moments, and not copied yet, is gone: "
                    f"survivors do not write it again.{saves}"
                )

    def _choose(
        self, folder: KeptFolder, trees: dict[str, Tree]
    ) -> tuple[Entries, Entries | None, bool]:
        """Return the files to start from, the fallback if that start fails, and whether this is already a fallback."""
        if self._restart.survivors:
            return merge.newest_union(folder, trees), None, False
        if not merge.has_moments(folder):
            dropped = older_parts.incomplete(folder, trees)
            entries, contents = older_parts.without(merge.newest_union(folder, trees), dropped)
            self._site.versions.blobs.put_many(contents)
            return older_parts.without_deleted(entries, folder), None, False
        named = [part.fallback for part in folder.parts]
        is_whole = all(named) and not folder.parts[0].copies_shards
        fallback = merge.by_path(trees[named[0]]) if is_whole else None
        if fallback is not None and self._restart.failed_at_start:
            return fallback, None, True
        histories = agreement.histories_of(folder)
        choice = agreement.agreed(histories)
        if choice is not None and folder.since and agreement.may_have_continued(histories, choice):
            choice = agreement.fallback(histories, choice)
        if choice is not None and agreement.is_presumed(histories, choice):
            fallback = merge.union_at(folder, trees, agreement.fallback(histories, choice))
        return merge.union_at(folder, trees, choice), fallback, False

    def _adopt(self, folder: KeptFolder, entries: Entries, *, is_inherited: bool) -> None:
        """Copy the log file paths, save patterns and inheritance time from ``folder`` into the snapshot record."""
        ledger, join = self._ledger, self._join
        ledger.logs = {path for part in folder.parts for path in part.logs}
        ledger.inherited_ns = max((part.inherited_ns for part in folder.parts), default=0)
        if is_inherited and not self._site.plan.spec.continues:
            newest_ns = max((entry.modified_ns for entry in entries.values()), default=0)
            # An archive may carry any timestamp.
            ledger.inherited_ns = min(newest_ns, file_time_ns() - 1)
        same = (
            part for part in folder.parts if part.node_rank == join.node_rank and not is_inherited
        )
        ledger.saves = next((list(part.saves) for part in same), [])

    def _without_shipped(self, entries: Entries) -> Entries:
        """Drop inherited files that this job submitted with different contents than its predecessor did.

        Any other submitted file that the predecessor rewrote is part of its save, and is kept.
        """
        blobs, name = self._site.versions.blobs, self._former_code
        former = merge.by_path(blobs.read_tree(name)) if name else {}
        changed = {path for path, entry in self._site.code.items() if entry != former.get(path)}
        hidden = {path for path in changed & entries.keys() if not entries[path].is_directory}
        if self._join.rank == 0:
            log_paths(hidden, "as submitted, and not as the other job left them")
        return {path: entry for path, entry in entries.items() if path not in hidden}

    def _spared(self, entries: Entries) -> set[str]:
        """Return the paths whose local version is newer than the committed one and must be left unchanged."""
        left, own = self._left, self._ledger.entries
        if left is None:
            return set()
        changes = left.changes
        if left.doubt and not self._has_survivors:
            # Keep logs if ranks survived elsewhere, because earlier steps will not be logged again.
            return changes.ongoing.keys() & self._ledger.logs if self._restart.survivors else set()
        if self._has_survivors:  # survivors may have files open
            ledger = self._ledger
            is_in_log = not (left.doubt or self._unfinished) and ledger.committed == ledger.revision
            unsent = (
                () if is_in_log else (path for path in own if own[path] != ledger.base.get(path))
            )
            return {
                *changes.ongoing,
                *unsent,
                *(() if is_in_log else (*changes.written, *changes.made, *changes.deleted)),
            }
        is_chosen = all(
            entries.get(path) == entry for path, entry in own.items() if path in changes.files
        )
        return set(changes.ongoing) if is_chosen and not changes.has_save else set()

    def _arrange(
        self,
        entries: Entries,
        spared: Collection[str],
        in_log: Entries,
        *,
        only_grown: bool = False,
    ) -> list[str]:
        """Make the directory match ``entries``, and return the paths of the displaced files."""
        site, ledger = self._site, self._ledger
        listing = (
            self._left.changes.listing if self._left and self._is_listed else site.scanner.scan()
        )
        if self._has_survivors:
            spared = {*spared, *self._written_since(listing)}
        self._is_listed = False
        arrangement = Arrangement(
            site, ledger, entries, spared=spared, in_log=in_log, only_grown=only_grown
        )
        try:
            arrangement.make(listing, self._check)
        except MissingBlob:
            self._lacks_blobs = True
            raise
        finally:
            self._moved += arrangement.set_aside
            site.aside.mark_exports(list(filter(self._is_export, arrangement.set_aside)), ledger)
        ledger.versions, ledger.settled = [Version(entries=entries)], arrangement.settled
        moved, self._moved = self._moved, []
        return moved

    def _is_export(self, path: str) -> bool:
        """Return whether a file would be listed at its own path if the job had failed instead of restarting."""
        if self._left is not None and path in self._left.changes.files:
            return path in self._exports
        return path in self._snapshot and names.checkpoint_of(path) is None

    def _written_since(self, listing: Listing) -> set[str]:
        """Return the paths that survivors wrote since the files were assessed, possibly by an interrupted attempt."""
        seen, ledger = self._left.changes.listing if self._left else Listing({}, {}), self._ledger
        files = {
            path
            for path, stamp in listing.files.items()
            if stamp not in (seen.files.get(path), ledger.settled.get(path))
        }
        return files | listing.directories.keys() - seen.directories.keys() - ledger.directories - {
            ""
        }

    def _say(self, set_aside: list[str], why: str) -> None:
        if why:
            say(f"distroml: the files go back to the last moment between two saves: {why}")
        log_set_aside(set(set_aside), self._site.plan.job_id)

    def _begin(
        self, since: int, base: Entries, fallback: Entries | None, stays: ExitAssessment | None
    ) -> None:
        """Write the new generation's snapshot record, and reset the scripts' status and step counters.

        ``stays`` describes the files that the previous scripts left, or is None if the directory was restored instead.
        """
        site, before, join = self._site, self._ledger, self._join
        own = {path: entry for path, entry in before.entries.items() if not entry.is_directory}
        sizes = {
            path: entry.size_bytes
            for path, entry in own.items()
            if entry.modified_ns > before.inherited_ns
        }
        directories = {
            parent for path in (*site.code, *before.entries) for parent in (path, *parents_of(path))
        }
        if stays is not None:
            sizes = {
                path: size for path, size in sizes.items() if path not in stays.changes.deleted
            }
            sizes |= {path: stamp.size_bytes for path, stamp in stays.changes.files.items()}
        accepted = None if self._unfinished else stays
        self._ledger = Ledger(
            home=before.home,
            generation=join.generation,
            began_s=time.monotonic(),
            scripts=join.local_world_size,
            since=since,
            node_count=join.node_count,
            node_rank=join.node_rank,
            ranks=self._own_ranks(),
            logs=before.logs,
            saves=before.saves,
            inherited_ns=before.inherited_ns,
            base=base,
            lacks_shards=self._omits_shards and len(base) > len(before.entries),
            versions=before.versions,
            fallback=fallback,
            set_aside=before.set_aside,
            exports=before.exports,
            settled=before.settled,
            directories=directories - site.code.keys() - own.keys()
            | {path for path, entry in site.code.items() if entry.is_directory},
            left_out=before.left_out,
            standing=before.standing if self._has_survivors else {},
            in_place=before.in_place if self._has_survivors else set(),
            accepted_ns=max(file_time_ns(), accepted.changes.changed_ns + 1) if accepted else 0,
            accepted=accepted.basis if accepted else Basis.START,
            unfinished=self._unfinished or (_JOINED if self._restart.is_joined else ""),
            own=list(sizes),
            saved=any(
                size and path not in before.logs and names.may_be_save(path)
                for path, size in sizes.items()
            ),
        )
        for record in site.run.writers.iterdir():
            record.unlink(missing_ok=True)
        processes = site.boundaries.read().processes
        survivors = [process for process in processes if self._has_survivors and runs(process.pid)]
        site.boundaries.reset(survivors)
        # If a job's only node is lost there are no survivors, so scripts need not wait for commits.
        for mark in (site.run.mark_kept, site.run.mark_agreed):
            mark(NEVER_NS if join.node_count == 1 else 0)
        site.boundaries.forget(set(processes) - set(survivors))
        store(site.run, self._ledger)


def _without(entries: Entries, paths: Collection[str]) -> Entries:
    return {path: entry for path, entry in entries.items() if path not in paths}
