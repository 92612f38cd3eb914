"""Gets a node's working directory ready for a generation: what the last scripts left is judged, and the rest put back."""

from __future__ import annotations

import contextlib

from distroml.errors import DistroMLError
from distroml.model import KeptFolder
from distroml.runtime.blobs.directory import MissingBlob
from distroml.runtime.control.console import say
from distroml.runtime.control.messages import Join, NeedCode, NeedFolder
from distroml.runtime.folder import names
from distroml.runtime.folder.code import fetching, place
from distroml.runtime.folder.layout import Check, remove
from distroml.runtime.folder.ledger import Ledger, load
from distroml.runtime.folder.notices import say_of
from distroml.runtime.folder.scanning import Listing
from distroml.runtime.folder.site import Site
from distroml.runtime.folder.union import (
    Entries,
    by_path,
    incomplete,
    parents_of,
    union,
    without,
    without_clashes,
    without_deleted,
)
from distroml.runtime.folder.writers import Scripts
from distroml.trees import Entry


class Restorer:
    """For the worker that holds the lock. Each method can be interrupted anywhere, and done again by another worker."""

    def __init__(self, site: Site, join: Join, check: Check) -> None:
        self._site, self._join, self._check = site, join, check
        self._ledger = load(site.run)
        self._listing: Listing | None = None
        self._in_use: set[str] = set()
        self._lacks_code = False

    def judge(self) -> None:
        """Keep what the last scripts had finished. From here on no file on disk is attributed to
        them."""
        site, ledger = self._site, self._ledger
        if not ledger.scripts:
            return
        keeper = site.keeper(ledger)
        self._listing = keeper.look(site.writers(ledger).ending() or Scripts.KILLED)
        # A killed process may not have let go of its checkpoint yet.
        self._in_use = {
            path for path in keeper.in_use if ledger.is_log(path) or not names.is_state(path)
        }
        torn = {
            path
            for path, stamp in self._listing.files.items()
            if stamp not in (ledger.settled.get(path), ledger.unkept.get(path))
            and path not in self._in_use
        }
        say_of(torn & ledger.entries.keys(), "half written, and back at the last whole version")
        say_of(
            torn - ledger.entries.keys() - site.code.keys(),
            "part of an unfinished save, and removed",
        )
        say_of((torn & site.code.keys()) - ledger.entries.keys(), "changed, and back as submitted")
        ledger.scripts = 0
        with contextlib.suppress(OSError):  # a full disk may have room once those are gone
            site.store(ledger)

    def go_on_alone(self) -> bool:
        """If this node has all ranks and had them before, nobody knows more: go on without waiting
        for a commit."""
        ledger, join = self._ledger, self._join
        if not (
            ledger.node_count == join.node_count == 1 and ledger.generation == join.generation - 1
        ):
            return False
        try:
            fetching(lambda: self._arrange(dict(ledger.entries)), lambda: self._fetch(0))
        except MissingBlob:
            return False
        self._begin(ledger.since or join.generation, ledger.base)
        return True

    def commit(self) -> int:
        """Commit this node's part, and return a log index at which other nodes will see it."""
        publisher = self._site.publisher
        if self._ledger.since:
            try:
                publisher.publish(publisher.offer(self._ledger), self._join.generation, self._check)
            except (DistroMLError, OSError) as error:
                self._set_aside()
                say(
                    f"distroml: the files go back to those that all nodes can have: {error} The newest saves stay in "
                    f"{self._site.run.set_aside} on node '{self._site.plan.node}'."
                )
        return publisher.committed.index

    def _set_aside(self) -> None:
        """By links, which need no room: the commit may have failed for want of it."""
        site = self._site
        for path, entry in self._ledger.entries.items():
            if entry.blob and entry != self._ledger.base.get(path) and not names.is_temporary(path):
                with contextlib.suppress(OSError):
                    target = site.run.set_aside / path
                    target.parent.mkdir(parents=True, exist_ok=True)
                    target.unlink(missing_ok=True)
                    target.hardlink_to(site.versions.holder_of(entry).path(entry.blob))

    def take_union(self, index: int) -> int:
        """Make the directory match the log at ``index`` or later, and return the index of the last
        commit included."""
        if self._ledger.scripts:
            self._ledger.scripts = 0
            self._site.store(self._ledger)
        return fetching(lambda: self._take(self._fetch(index)), lambda: None)

    def _fetch(self, index: int) -> KeptFolder:
        supply = self._site.link.supply
        if self._lacks_code:
            supply.files(NeedCode(), self._check)
        return supply.files(NeedFolder(index=index), self._check)

    def _take(self, folder: KeptFolder) -> int:
        blobs = self._site.versions.blobs
        trees = {name: blobs.read_tree(name) for name in folder.trees}
        dropped = incomplete(folder, trees)
        entries, contents = without(by_path(union(folder, trees)), dropped)
        entries = without_deleted(entries, folder)
        blobs.put_many(contents)
        self._ledger.logs = {path for part in folder.parts for path in part.logs}
        self._arrange(entries)
        say_of([one.path for one in dropped], "not finished by all nodes, and removed")
        self._begin(self._join.generation, entries)
        return folder.index

    def _arrange(self, entries: Entries) -> None:
        """Make the directory the shipped code with these entries over it. What is right already is not read."""
        site, ledger = self._site, self._ledger
        listing, self._listing = self._listing or site.scanner.scan(), None
        code = {
            path: entry
            for path, entry in site.code.items()
            if entries.keys().isdisjoint(parents_of(path))
        }
        wanted = without_clashes(code | entries)
        # What could not be kept stays, unless ranks on other nodes would then resume from something else.
        spared = self._in_use | {
            path
            for path, stamp in ledger.unkept.items()
            if listing.files.get(path) == stamp
            and (self._join.node_count == 1 or not (names.is_state(path) or path in entries))
        }
        extra = listing.files.keys() - wanted.keys() - spared
        for path in extra:
            remove(site.run.files / path)
        self._remove_empty(
            listing.directories, {parent for path in extra for parent in parents_of(path)}
        )
        settled = {}
        for path, entry in wanted.items():
            stamp = listing.files.get(path) or site.scanner.stamp(path)
            is_same = entry == (ledger.entries.get(path) or site.code.get(path))
            if is_same and path in spared:
                continue
            if not (is_same and stamp and stamp == ledger.settled.get(path)):
                self._check()
                self._place(entry)
                stamp = site.scanner.stamp(path)
            if stamp:
                settled[path] = stamp
        ledger.entries, ledger.settled = dict(entries), settled

    def _place(self, entry: Entry) -> None:
        site = self._site
        is_log = self._ledger.is_log(entry.path)
        try:
            place(entry, site.run.files, site.versions.holder_of(entry), in_place=is_log)
        except MissingBlob:
            self._lacks_code = entry.path in site.code
            raise

    def _remove_empty(self, directories: list[str], emptied: set[str]) -> None:
        """Remove empty directories: scripts resume from a checkpoint directory just because it
        exists."""
        for directory in reversed(directories):
            if names.numbered(directory) or (directory in emptied and names.holds_state(directory)):
                with contextlib.suppress(OSError):
                    (self._site.run.files / directory).rmdir()

    def _begin(self, since: int, base: Entries) -> None:
        site, before, join = self._site, self._ledger, self._join
        unkept = {
            path: stamp
            for path, stamp in before.unkept.items()
            if site.scanner.stamp(path) == stamp
        }
        written = [path for path, entry in before.entries.items() if entry.size_bytes]
        written += filter(names.is_state, unkept)
        self._ledger = Ledger(
            home=before.home,
            generation=join.generation,
            scripts=join.local_world_size,
            saved=any(not (before.is_log(path) or names.is_settings(path)) for path in written),
            since=since,
            node_count=join.node_count,
            node_rank=join.node_rank,
            base=base,
            entries=before.entries,
            settled=before.settled,
            closed=dict(unkept),
            unkept=unkept,
            logs=before.logs,
        )
        for record in site.run.writers.iterdir():
            record.unlink(missing_ok=True)
        site.store(self._ledger)
