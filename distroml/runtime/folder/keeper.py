"""Scans a working directory, and copies the files that were completed since the last scan."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Collection
from itertools import islice

from distroml import trees
from distroml.model import KeptFolder
from distroml.runtime.folder import names, saves
from distroml.runtime.folder.deletions import Deletions, still_needed
from distroml.runtime.folder.formats import is_complete
from distroml.runtime.folder.holding import Held
from distroml.runtime.folder.ledger import Ledger
from distroml.runtime.folder.logs import Logs, is_note
from distroml.runtime.folder.notices import Notices
from distroml.runtime.folder.pending import Pending
from distroml.runtime.folder.saves import Save, Since, Stamps
from distroml.runtime.folder.scanning import Listing, Scanner
from distroml.runtime.folder.union import Entries, up_to
from distroml.runtime.folder.versions import Versions
from distroml.runtime.folder.writers import Scripts, Writers

MAX_HELD = 256
"""Files of one save that are held still at once; further ones are copied in turn."""
CATCH_S = 0.1
"""How long a look waits for the gap between two writes of a file that is hardly ever closed."""
RETRY_S = 5.0
ANNOUNCED_S = 5.0
"""By then every node that writes into a series of checkpoint directories has said so in a commit."""


class Keeper:
    """Brings a ledger up to date; storing it is up to the caller.

    Args:
        pinned: files whose changes are never kept.
    """

    def __init__(
        self,
        ledger: Ledger,
        scanner: Scanner,
        versions: Versions,
        writers: Writers,
        pinned: Collection[str],
        notices: Notices,
    ) -> None:
        self._ledger, self._scanner, self._versions = ledger, scanner, versions
        self._writers, self._pinned, self._notices = writers, pinned, notices
        self._pending = Pending()
        self._due_s: dict[str, float] = {}
        """When a group is tried again for which there was no room."""
        self._deletions = Deletions()
        self._open_since_s: dict[str, float] = {}
        self._logs = Logs(ledger, versions, writers)
        self._scripts, self._stepped_ns, self._now_s = Scripts.RUNNING, 0, 0.0
        self._kept: dict[str, Entries] = {}
        """The ledger's entries by group, without logs."""
        self.in_use: set[str] = set()
        """Files that the last look found open, or left for later, and that a restart leaves as they are."""

    @property
    def is_waiting(self) -> bool:
        """Whether a save is under way."""
        groups = self._pending.groups.values()
        return any(self._now_s - one.changed_s <= saves.QUIET_S for one in groups)

    @property
    def has_doubts(self) -> bool:
        """Whether files other than logs differ from what is kept."""
        return any(self._changes(self._scanner.scan().files)[0])

    def look(self, scripts: Scripts, committed: KeptFolder | None = None) -> Listing:
        """Keep what is whole; returns what is on disk.

        Args:
            committed: as last heard; None: not known.
        """
        ledger = self._ledger
        # Sample these before the scan: later values would say nothing about files that the scan
        # missed.
        self._scripts, self._stepped_ns, self._now_s = (
            scripts,
            self._writers.stepped_ns(),
            time.monotonic(),
        )
        self._due_s = {key: at_s for key, at_s in self._due_s.items() if at_s > self._now_s}
        self.in_use = set()
        listing = self._scanner.scan()
        groups, logs = self._changes(listing.files)
        self._pending.retain(groups)
        self._kept = defaultdict(dict)
        for path, entry in ledger.entries.items() if groups else ():
            if not self._ledger.is_log(path):
                self._kept[names.group_of(path)][path] = entry
        for group, files in groups.items():
            self._pending.see(group, files, self._now_s)
        for group in sorted(
            groups, key=lambda one: max(s.modified_ns for s in groups[one].values())
        ):
            self._try(group, groups[group])
        for path, stamp in logs.items():
            if self._is_unfinished(
                names.group_of(path)
            ):  # a log alone must not bring the directory back
                ledger.entries.pop(path, None)
                ledger.settled.pop(path, None)
            else:
                self._try(path, {path: stamp})
        self._forget_deleted(listing.files, committed)
        self._tidy(listing)
        return listing

    def _changes(self, files: Stamps) -> tuple[dict[str, Stamps], Stamps]:
        """What differs from the kept versions: saves by group, and logs."""
        groups: dict[str, Stamps] = defaultdict(dict)
        logs = {}
        for path, stamp in files.items():
            if self._ledger.settled.get(path) == stamp or path in self._pinned:
                continue
            if problem := trees.path_problem(path):
                self._notices.say("name", f"{path!r} is not kept: it {problem}")
                self.in_use.add(path)
            elif self._ledger.is_log(path):
                logs[path] = stamp
            else:
                groups[names.group_of(path)][path] = stamp
        for path in self._ledger.entries.keys() & files.keys() if groups else ():
            if (
                self._ledger.is_log(path)
                and names.checkpoint_of(path)
                and names.group_of(path) in groups
            ):
                logs[path] = files[path]
        return groups, logs

    def _is_unfinished(self, group: str) -> bool:
        """Whether it is a checkpoint directory that was begun, and never whole."""
        return (
            group in self._pending.groups
            and not self._kept[group]
            and bool(names.checkpoint_of(group))
        )

    def _try(self, group: str, files: Stamps) -> None:
        if self._scripts is Scripts.RUNNING and group in self._due_s:
            return
        if self._scripts is Scripts.KILLED and files.items() <= self._ledger.unkept.items():
            return
        try:
            if group in files and self._ledger.is_log(group):
                self._keep_log(group)
            else:
                self._keep_save(group, files)
        except (FileNotFoundError, NotADirectoryError):
            pass  # the script was faster
        except (OSError, UnicodeError) as error:
            self._ledger.unkept |= files
            self._due_s[group] = self._now_s + RETRY_S
            self._notices.say(
                "room",
                f"{min(files)} is not kept, and would be lost with this node: {getattr(error, 'strerror', error)}. "
                "Make room, or leave out with 'keep' what is not needed.",
            )

    def _keep_log(self, path: str) -> None:
        with Held(self._scanner.root / path) as file:
            if not self._logs.keep(path, file, self._scripts):
                self.in_use.add(path)

    # --- saves ---

    def _keep_save(self, group: str, listed: Stamps) -> None:
        self._withdraw_presumed(group, listed)
        with contextlib.ExitStack() as stack:
            root = self._scanner.root
            held = {
                path: stack.enter_context(Held(root / path)) for path in islice(listed, MAX_HELD)
            }
            files, complete = {}, {}
            for path in sorted(listed, key=lambda path: path in self._ledger.opened):
                with self._opened(path, held) as file:
                    is_open = not file.freeze(self._patience_s(group, path))
                    if self._logs.acts_as_one(
                        path, file, is_open=is_open, grows=self._pending.grows(group, self._now_s)
                    ):
                        self._ledger.logs.add(path)
                        self._keep_log(path)
                    elif is_open:
                        self._ledger.opened.add(path)
                        self.in_use.add(path)
                    else:
                        files[path], complete[path] = file.stamp, self._is_complete(path, file)
            if not files or not self._were_closed(files, complete):
                return
            if not self.in_use.isdisjoint(listed) and not self._stays_open(group, files):
                return
            save = self._save_of(group, files, complete)
            if self._is_over(group, save, as_listed=files.items() <= listed.items()):
                self._copy(group, save, held)

    def _opened(self, path: str, held: dict[str, Held]) -> contextlib.AbstractContextManager[Held]:
        return (
            contextlib.nullcontext(held[path]) if path in held else Held(self._scanner.root / path)
        )

    def _patience_s(self, group: str, path: str) -> float:
        known = self._pending.groups[group]
        is_busy = known.changes >= saves.HABIT and known.changed_s == self._now_s
        return CATCH_S if is_busy and (names.is_state(path) or path in self._ledger.closed) else 0.0

    def _stays_open(self, group: str, closed: Stamps) -> bool:
        """Whether the open files of a group, such as a memory map, have nothing to do with the others."""
        if self._scripts is Scripts.DONE:
            return True
        open_s = self._now_s - self._open_since_s.setdefault(group, self._now_s)
        return (
            open_s >= saves.PATIENCE_S
            and not names.numbered(group[:-1])
            and self._stepped(closed) is not False
        )

    def _is_complete(self, path: str, file: Held) -> bool | None:
        if file.link or self._scripts is Scripts.DONE:
            return True
        ledger = self._ledger
        complete = is_complete(path, file.descriptor, file.stamp.size_bytes)
        is_new = not (path in ledger.settled or path in ledger.opened or names.is_state(path))
        return True if complete is None and is_new and is_note(file) else complete

    def _were_closed(self, files: Stamps, complete: dict[str, bool | None]) -> bool:
        """Whether it was the script that closed these files, and not its death."""
        ledger = self._ledger
        if self._scripts is Scripts.RUNNING:
            if not self._writers.are_well():
                return False
            ledger.closed |= files
        return self._scripts is Scripts.STOPPED or all(
            complete[path] or stamp in (ledger.closed.get(path), ledger.renamed.get(path))
            for path, stamp in files.items()
        )

    def _save_of(self, group: str, files: Stamps, complete: dict[str, bool | None]) -> Save:
        checkpoint = names.checkpoint_of(group)
        if checkpoint is None or self._kept[group]:
            return Save(files, complete, list(self._kept[group].values()))
        kept = (names.checkpoint_of(one) for one, entries in self._kept.items() if entries)
        last = max(up_to(checkpoint, kept), default=None)
        before = self._kept[f"{last.path}/"] if last else {}
        inherited = any(path in self._ledger.base for path in before)
        if inherited and self._ledger.node_rank > 0:  # most kinds of files are rank 0's alone
            before = {}
        return Save(files, complete, list(before.values()), checkpoint, inherited)

    def _is_over(self, group: str, save: Save, *, as_listed: bool) -> bool:
        ledger, files = self._ledger, save.files.items()
        if (
            self._scripts is Scripts.DONE
            or files <= ledger.renamed.items()
            or files <= ledger.unkept.items()
        ):
            return True
        if self._scripts is Scripts.STOPPED:
            first_ns = min(stamp.modified_ns for stamp in save.files.values())
            is_farewell = self._writers.chose_to_write(first_ns)  # which may differ from all before
            return (is_farewell and False not in save.complete.values()) or not saves.doubt(save)
        this = save.checkpoint
        begun = map(names.checkpoint_of, self._pending.groups) if this else ()
        since = Since(
            quiet_s=self._now_s - self._pending.groups[group].changed_s if as_listed else 0.0,
            stepped=self._stepped(save.files),
            followed=any(
                one and this and one.series == this.series and one > this for one in begun
            ),
            repeats=self._pending.repeats(group, save, self._now_s),
        )
        over = saves.is_over(save, since)
        if over and saves.is_presumed(save, since):
            ledger.presumed.add(group)
        return over

    def _stepped(self, files: Stamps) -> bool | None:
        last_ns = max(stamp.modified_ns for stamp in files.values())
        return self._stepped_ns > last_ns if self._stepped_ns else None

    def _withdraw_presumed(self, group: str, listed: Stamps) -> None:
        """A first save that gets other kinds of files was not whole after all."""
        ledger = self._ledger
        if group in ledger.presumed:
            ledger.presumed.remove(group)
            if saves.continues(self._kept[group].values(), listed):
                for path in self._kept.pop(group):
                    del ledger.entries[path]
                    if stamp := ledger.settled.pop(path, None):
                        listed[path] = ledger.closed[path] = stamp

    def _copy(self, group: str, save: Save, held: dict[str, Held]) -> None:
        """All files of a save, or none."""
        self._ledger.check_room(save.files)
        entries = {}
        for path, stamp in save.files.items():
            with self._opened(path, held) as file:
                entries[path] = self._versions.add(path, file)
                if file.stamp != stamp or file.has_changed():
                    return
        self._ledger.entries |= entries
        self._ledger.settled |= save.files
        self._kept[group] |= entries
        self._pending.settle(group, save)
        if save.checkpoint:
            self._note_checkpoint(save.checkpoint, save.files)

    def _note_checkpoint(self, checkpoint: names.Numbered, files: Stamps) -> None:
        ledger = self._ledger
        ledger.presumed &= {f"{checkpoint.path}/"}
        if ledger.node_count > 1:
            until_s = ledger.series_began_s.setdefault(checkpoint.series, self._now_s) + ANNOUNCED_S
            if saves.is_by_rank(files, {one.rank for one in self._writers.records()}):
                ledger.sharded[checkpoint.path] = until_s

    # --- what is gone ---

    def _forget_deleted(self, files: Stamps, committed: KeptFolder | None) -> None:
        ledger = self._ledger
        gone = ledger.entries.keys() - files.keys()
        needed: set[str] = set()
        if self._scripts is not Scripts.DONE:
            saving = any(
                group.endswith("/") or names.is_save(group) for group in self._pending.groups
            )
            gone = self._deletions.final(ledger.entries, gone, self._now_s, saving=saving)
            needed = still_needed(gone, ledger, committed)
        for path in gone - needed:
            del ledger.entries[path]
            ledger.settled.pop(path, None)
        deleted = {*map(names.checkpoint_of, needed)} - {*map(names.checkpoint_of, files)}
        ledger.deleted = tuple(sorted(one.path for one in deleted if one))

    def _tidy(self, listing: Listing) -> None:
        """Drop what is known of versions that are kept or gone, and note which checkpoint directories are under way."""
        ledger, files = self._ledger, listing.files
        for known in (ledger.closed, ledger.renamed, ledger.unkept):
            for path in [
                one
                for one in known
                if one not in files or ledger.settled.get(one) in (known[one], files[one])
            ]:
                del known[path]
        ledger.opened = {
            path
            for path in ledger.opened
            if path in files and ledger.settled.get(path) != files[path]
        }
        ledger.logs &= files.keys()
        # Once training has gone on for a while, what comes is another save.
        settled_ns = self._stepped_ns - saves.QUIET_S * 1e9
        ledger.presumed &= {
            names.group_of(path)
            for path, stamp in files.items()
            if ledger.presumed and stamp.modified_ns > settled_ns
        }
        busy = set(map(names.group_of, self.in_use & ledger.opened))
        self._open_since_s = {
            group: at_s for group, at_s in self._open_since_s.items() if group in busy
        }
        if self._scripts is Scripts.RUNNING:
            ledger.sharded = {
                path: until_s for path, until_s in ledger.sharded.items() if until_s > self._now_s
            }
        begun = {
            names.checkpoint_of(group) for group in self._pending.groups if not self._kept[group]
        }
        ledger.unfinished = tuple(one.path for one in sorted(filter(None, begun)))
