"""One rank's part in keeping a script's files in step with its memory snapshots."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.workdir import set_aside
from distroml.runtime.script.inside.injected.workdir.open_files import moved_path
from distroml.runtime.script.inside.injected.workdir.undo import (
    folders,
    rollback,
    segments,
    tallies,
)
from distroml.runtime.script.inside.memory.files import logs
from distroml.runtime.script.inside.memory.files.logs import Log, RankLogs
from distroml.runtime.script.inside.shared.logs import keeper
from distroml.runtime.script.inside.shared.variables.changes import adopted_names

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder

MAX_WARNINGS = 8
Agree = Callable[[Any, Callable[[list[Any]], Any]], Any]
"""``Peers.agree``."""


class Saved(NamedTuple):
    """What a snapshot holds of a rank's files."""

    moment: tuple[int, int]
    """The generation and the interval of the undo log that begin with the snapshot."""
    logs: list[Log]
    tally: str
    counts: dict[int, int]
    roots: list[str]
    removed: list[str]
    directory: str
    """The current directory."""


class Facts(NamedTuple):
    """What the ranks tell each other before a rollback."""

    roots: set[str]
    renames: set[tuple[str, str]]
    removed: set[str]
    ends: set[tuple[str, int, bytes]]
    """The path, the size and the last bytes of each log on each rank."""
    trusted: set[str]
    """The logs whose later bytes are the job's own, although they were not counted."""
    alone: set[tuple[str, str]]
    """The logs that only one process had written, each with its tally. That is the evidence if its host is lost."""
    before: dict[str, dict[int, int]]
    now: dict[str, dict[int, int]]
    """The tallies at the snapshot, and those that the nodes have now."""

    def written_since(self, path: str) -> int:
        """Return how many bytes the job is known to have appended to a log since the snapshot."""
        key = tallies.key_of(path)
        return sum(
            counts.get(key, 0) - self.before.get(name, {}).get(key, 0)
            for name, counts in self.now.items()
        )


class Files:
    """A rank's undo log and logs. All ranks make the same calls. No trouble with a file fails the script."""

    def __init__(self, recorder: Recorder, agree: Agree) -> None:
        self._recorder, self._agree = recorder, agree
        self._logs = RankLogs(recorder)
        self._interval = self._taken = 0
        """The numbers of the last attempt at a snapshot, and of the last one that was taken."""
        self._is_settled = False

    def capture(self) -> Saved:
        """Flush the logs, and begin the interval that a resume from the present snapshot would undo."""
        recorder = self._recorder
        self._interval += 1
        with recorder.unseen():
            ends, directory = self._logs.capture(), _current_directory()
        recorder.begin_interval(self._interval)
        moment, tally = (recorder.generation, self._interval), recorder.tally
        roots = [root for root in recorder.roots if root != recorder.run.own_root]
        removed = list(recorder.removed)
        return Saved(moment, ends, tally.name, tally.counts.copy(), roots, removed, directory)

    def after_snapshot(self, *, is_taken: bool, follows_failure: bool) -> None:
        """Free what only older snapshots need. The one before this one serves until this one is replicated."""
        if not is_taken:
            self.miss()
            return
        if not follows_failure:
            self._recorder.discard_before(self._taken)
        self._recorder.seal()
        self._taken = self._interval

    def miss(self) -> None:
        """Free the old versions of files, which would pile up while no snapshot is taken."""
        self._recorder.discard_before(self._interval + 1)

    def stepped(self, step: int) -> None:
        self._recorder.step = step

    def stop(self) -> None:
        """Record no more, since no snapshot will be used."""
        self._recorder.begin_interval(None)
        self.miss()

    def go_on(self) -> None:
        """Leave the files as they are, since the script goes on without a snapshot."""
        recorder = self._recorder
        if self._is_settled:
            return
        recorder.begin_interval(None)
        with recorder.unseen():
            roots = self._agree(self._roots(), _union)
            self._discard(self._chosen(roots), keeps_displaced=True)

    def undo_setup(self) -> None:
        """Put back what this start has emptied or replaced, since it ends without training. It involves no other rank."""
        recorder = self._recorder
        recorder.begin_interval(None)
        with recorder.unseen():
            for root in self._chosen(self._roots()):
                entries = rollback.entries_in(root, (recorder.generation, segments.SETUP))
                rollback.undo(entries, lambda path, size: False)

    def roll_back(self, saved: Saved, step: int, *, is_from_store: bool = False) -> None:
        """Undo what the lost processes did after the snapshot, and what restarts did before they loaded it.

        The undo log does not reach back to a kept state, so only this start's changes and the logs go back for one.
        """
        recorder, warnings = self._recorder, list[str]()
        if is_from_store:
            saved = saved._replace(moment=(recorder.generation, segments.SETUP), roots=[])
        with recorder.unseen():
            _, paths, _ = self._logs.flush()
            recorder.begin_interval(None)
            descriptors, directory = (
                logs.Descriptors(recorder.outputs.includes),
                _current_directory(),
            )
            facts: Facts = self._agree(self._facts(saved, paths, directory), _merged)
            roots, moved = self._chosen(facts.roots), dict[str, str]()
            for root in roots:
                entries = rollback.entries_in(root, saved.moment)
                moves = folders.moves(entries, facts.renames, recorder.generation)
                folders.merge(moves, facts.removed)
                warnings += self._undo(entries, facts)
                moved |= moves
            tops = {new: old for new, old in moved.items() if _is_renamed(new, old)}
            tops = self._agree(tops, _union)
            warnings += self._follow(tops, descriptors, directory)
            warnings += self._rewind(saved.logs, facts)
            self._discard(roots, keeps_displaced=False)
            folders.merge(moved, facts.removed)  # the root may have been in a new folder
        recorder.tally.begin(recorder.generation)
        recorder.removed, recorder.step = dict.fromkeys(saved.removed), step
        warnings += [
            f"{new} stays beside {old}, since it has files that were not written through Python"
            for new, old in moved.items()
            if new in tops and os.path.isdir(new)
        ]
        for warning in list(dict.fromkeys(warnings))[:MAX_WARNINGS]:
            say(f"distroml: {warning.replace(recorder.folder + os.sep, '')}")

    def _roots(self) -> set[str]:
        """Return the roots that other nodes may see too."""
        recorder = self._recorder
        shared = [os.path.join(recorder.folder, recorder.run.name)] * recorder.is_external
        return {*shared, *recorder.run.roots()} - {recorder.run.own_root}

    def _chosen(self, roots: set[str]) -> list[str]:
        """Return the roots that this rank handles for all that see them."""
        task, own = f"{self._recorder.generation}.resume", self._recorder.run.own_root
        return [root for root in (own, *sorted(roots)) if segments.is_chosen(root, task)]

    def _discard(self, roots: list[str], *, keeps_displaced: bool) -> None:
        self._agree(None, _first)  # a rank that is late must not be chosen too
        for root in roots:
            if kept := rollback.discard(root, keeps_displaced=keeps_displaced):
                say(f"distroml: the finished files of the interrupted save are in {kept}")
        self._recorder.discard_before(segments.SETUP + 1)
        self._recorder.made.clear()
        self._is_settled = True
        self._agree(None, _first)

    def _facts(self, saved: Saved, paths: list[str], directory: str) -> Facts:
        recorder, lost = self._recorder, [item.end.path for item in saved.logs]
        new = [path for path in paths if path not in lost]
        pairs = folders.paired(new, [path for path in lost if path not in paths])
        pairs += [(directory, saved.directory), *adopted_names]
        now = tallies.read(recorder.run.own, saved.moment[0])
        return Facts(
            roots=self._roots() | set(saved.roots),
            renames={rename for pair in pairs for rename in folders.renames_between(*pair)},
            removed=set(saved.removed),
            ends={(end.path, end.size, end.tail[-logs.LAST_BYTES :]) for end, *_ in saved.logs},
            trusted={
                item.end.path
                for item in saved.logs
                if item.is_stream or (item.end.is_open and item.end.offset is not None)
            },
            alone={
                (item.end.path, saved.tally)
                for item in saved.logs
                if item.is_alone and tallies.key_of(item.end.path) in saved.counts
            },
            before={saved.tally: saved.counts},
            now=now,
        )

    def _is_own(self, path: str, size: int, facts: Facts) -> bool:
        """Return whether no other program has written to a log beyond ``size``."""
        recorder = self._recorder
        if path in facts.trusted or (recorder.outputs.is_inside(path) and not recorder.is_external):
            return True
        if any(other == path and tally not in facts.now for other, tally in facts.alone):
            return True
        return not os.path.isfile(path) or os.path.getsize(path) - size <= facts.written_since(path)

    def _undo(self, entries: list[rollback.Entry], facts: Facts) -> list[str]:
        known, shared = {path for path, *_ in facts.ends}, []

        def may_cut(path: str, size: int) -> bool:
            if path not in known and not self._is_own(path, size, facts):
                shared.append(path)
            return path not in known and path not in shared

        warnings = rollback.undo(entries, may_cut, removed=facts.removed)
        for entry in entries:
            if entry.segment.interval == segments.SETUP and entry.change.kind != segments.MADE:
                set_aside.release(entry.change.path, self._recorder.folder, self._run_id)
        return warnings + [
            f"{path} may get the lines of the repeated steps twice"
            for path in shared
            if facts.written_since(path)
        ]

    @property
    def _run_id(self) -> str:
        return os.path.basename(self._recorder.run.directory)

    def _follow(
        self, moved: dict[str, str], descriptors: logs.Descriptors, directory: str
    ) -> list[str]:
        """Lead this process's handles, paths and current directory to the files that stay."""
        recorder, opened = self._recorder, self._recorder.opened
        opened.moved |= {new: old for new, old in moved.items() if os.path.exists(old)}
        opened.appended = {
            moved_path(path, opened.moved): is_main for path, is_main in opened.appended.items()
        }
        if opened.moved:
            opened.follow_moved()
            atexit.register(recorder.remove_links)
        with suppress(OSError):
            os.chdir(moved_path(directory, opened.moved))
        warnings = list(descriptors.follow(opened.moved))
        for file, _ in opened.files():
            with suppress(Exception):  # it may be closed
                opened.after_append(file, descriptors.reopened[file.fileno()])
        return warnings

    def _rewind(self, saved: list[Log], facts: Facts) -> Iterator[str]:
        handles, _, _ = self._logs.flush()
        for end, *_ in saved:
            path = end.path
            ends = [(size, last) for other, size, last in facts.ends if other == path]
            size = max(end.size, logs.common_size(path, ends))
            if not end.is_open:
                self._recorder.opened.appended.setdefault(path, True)
            try:
                is_own = self._is_own(path, size, facts)
                decision = keeper.rewind(path, end, handles.get(path), is_own, least_size=size)
            except Exception as error:  # no log is worth a restart
                yield f"{path} could not be continued ({error})"
            else:
                yield from [f"{path} {decision.warning}"] * bool(decision.warning)


def _is_renamed(new: str, old: str) -> bool:
    return os.path.basename(new) != os.path.basename(old)


def _current_directory() -> str:
    try:
        return os.getcwd()
    except OSError:  # it was removed
        return ""


def _union(values: list[Any]) -> Any:
    merged = values[0].copy()
    for value in values[1:]:
        merged |= value
    return merged


def _merged(facts: list[Facts]) -> Facts:
    return Facts(*(_union(list(values)) for values in zip(*facts, strict=True)))


def _first(values: list[Any]) -> Any:
    return values[0]
