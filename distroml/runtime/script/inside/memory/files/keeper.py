"""One rank's part in keeping a script's files in step with its memory snapshots."""

from __future__ import annotations

import atexit
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.workdir import set_aside
from distroml.runtime.script.inside.injected.workdir.open_files import moved_path
from distroml.runtime.script.inside.injected.workdir.save_files import SET_ASIDE
from distroml.runtime.script.inside.injected.workdir.undo import (
    folders,
    moves,
    repeats,
    rollback,
    segments,
    tallies,
)
from distroml.runtime.script.inside.injected.workdir.undo.rollback import Rollback
from distroml.runtime.script.inside.injected.workdir.undo.verdicts import Request, save_of
from distroml.runtime.script.inside.memory.files import logs
from distroml.runtime.script.inside.memory.files.cutting import Cutter
from distroml.runtime.script.inside.memory.files.logs import Log, RankLogs
from distroml.runtime.script.inside.shared.edits.places import Places
from distroml.runtime.script.inside.shared.variables.changes import adopted_names

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder
    from distroml.runtime.script.inside.injected.workdir.undo.verdicts import Save, Verdict

MAX_WARNINGS = 32
MAX_KEPT_RUNS = 4
"""How many runs' tallies stay in a state directory."""
Agree = Callable[[Any, Callable[[list[Any]], Any]], Any]
"""``Peers.agree``."""


class Saved(NamedTuple):
    """What a snapshot holds of a rank's files."""

    moment: tuple[int, int]
    """The generation and the interval of the undo log that begin with the snapshot."""
    logs: list[Log]
    tally: str
    counts: dict[int, Any]
    """The amounts of the tally. Those of 0.5.0 are plain sizes, and their tally is gone."""
    roots: list[str]
    removed: list[str]
    directory: str
    """The current directory."""
    saves: tuple[str, ...] = ()
    """The newest saves that the script had made and not removed."""


class Facts(NamedTuple):
    """What the ranks tell each other before a rollback."""

    roots: set[str]
    renames: set[tuple[str, str]]
    removed: set[str]
    ends: set[tuple[str, int, bytes]]
    """The path, the size and the last bytes of each log on each rank."""
    made: set[str]
    """The paths that the ranks' present setup has made."""
    before: dict[str, dict[int, tallies.Amount]]
    now: dict[str, dict[int, tallies.Amount]]
    """The tallies at the snapshot, and those that the nodes have now."""


class Files:
    """A rank's undo log and logs. All ranks make the same calls. No trouble with a file fails the script."""

    def __init__(self, recorder: Recorder, agree: Agree) -> None:
        self._recorder, self._agree = recorder, agree
        self._logs = RankLogs(recorder)
        self._interval = self._taken = 0
        """The numbers of the last attempt at a snapshot, and of the last one that was taken."""
        self._is_settled = False
        self._kept_tallies = ""
        self.trial_generation = 0
        """The generation of an earlier start that ended at its loop only to be compared with this one, or 0."""

    def keep_tallies_in(self, state_directory: str) -> None:
        """Keep the proof of what this run appends to logs beside its states, for a run that continues from one."""
        self._kept_tallies = top = os.path.join(state_directory, "appends")
        with self._recorder.unseen(), suppress(OSError):
            runs = sorted((entry.path for entry in os.scandir(top)), key=os.path.getmtime)
            for old in runs[:-MAX_KEPT_RUNS]:
                shutil.rmtree(old, ignore_errors=True)
        self._recorder.tally.copy_to(os.path.join(top, self._run_id))

    def capture(self) -> Saved:
        """Flush the logs, and begin the interval that a resume from the present snapshot would undo."""
        recorder = self._recorder
        self._interval += 1
        with recorder.unseen():
            ends, directory = self._logs.capture(), _current_directory()
        recorder.begin_interval(self._interval)
        moment, tally = (recorder.generation, self._interval), recorder.tally
        roots = [root for root in recorder.log.roots if root != recorder.run.own_root]
        removed, saves = list(recorder.log.removed), tuple(recorder.log.saves.copy())
        return Saved(
            moment, ends, tally.name, tally.amounts.copy(), roots, removed, directory, saves
        )

    def after_snapshot(self, *, is_taken: bool, follows_failure: bool) -> None:
        """Free what only older snapshots need. The one before this one serves until this one is replicated."""
        if not is_taken:
            self.miss()
            return
        if not follows_failure:
            self._recorder.log.discard_before(self._taken)
        self._recorder.log.seal()
        self._taken = self._interval

    def miss(self) -> None:
        """Free the old versions of files, which would pile up while no snapshot is taken."""
        self._recorder.log.discard_before(self._interval + 1)

    def stepped(self, step: int) -> None:
        self._recorder.log.stepped(step)

    def end(self) -> None:
        """Drop what a recovery has set aside, as far as the training has written it again."""
        with self._recorder.unseen(), suppress(OSError):
            if self._recorder.aside.listed():
                self._logs.flush()
                self._recorder.aside.drop_all_repeated(is_final=True)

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
            self._discard(self._chosen(roots))

    def undo_setup(self) -> None:
        """Put back what this start has emptied or replaced, since it ends without training. It involves no other rank."""
        recorder = self._recorder
        with recorder.unseen():
            self._logs.flush()
            recorder.vouch_for(logs.Descriptors(recorder.outputs.includes).paths)
            recorder.begin_interval(None)
            roots = self._chosen(self._roots())
            undo = Rollback(recorder.run, roots, recorder.aside, self._first_setup)
            self._say(undo.carry_out(undo.decide(Request())))

    def roll_back(self, saved: Saved, step: int, places: Places | None = None) -> None:
        """Undo what the lost processes did after the snapshot, and what restarts did before they loaded it.

        The undo log does not reach back to a kept state, so only this start's changes and the logs go back for one.

        Args:
            places: how this start differs from the one that kept the state, or None for a snapshot in memory.
        """
        recorder, is_from_store = self._recorder, places is not None
        if is_from_store:
            saved = saved._replace(moment=self._first_setup, roots=[])
        with recorder.unseen():
            _, paths, _ = self._logs.flush()
            descriptors, directory = (
                logs.Descriptors(recorder.outputs.includes),
                _current_directory(),
            )
            recorder.vouch_for(descriptors.paths)
            recorder.begin_interval(None)
            recorder.hiding.hide(SET_ASIDE)
            if (
                is_from_store
            ):  # the project may be a copy, whose state names the logs of the original
                own = [
                    item
                    for item in saved.logs
                    if item.end.path in paths or self._is_near(item.end.path)
                ]
                saved = saved._replace(logs=own)
            facts: Facts = self._agree(self._facts(saved, paths, directory), _merged)
            roots, cutter = self._chosen(facts.roots), Cutter(recorder, facts.before, facts.now)
            warnings = [warning for root in roots for warning in moves.finish(root)]
            undo = Rollback(recorder.run, roots, recorder.aside, saved.moment)
            moved = folders.moves(
                undo.entries, facts.renames, recorder.generation, _named_paths(recorder.folder)
            )
            if moved:
                folders.merge(
                    moved, facts.removed, lambda path: not undo.doubt_about(path), recorder.aside
                )
                undo.look()
            warnings += self._undo(undo, facts, cutter)
            tops = {new: old for new, old in moved.items() if _is_renamed(new, old)}
            tops = self._agree(tops, _union)
            warnings += self._follow(tops, descriptors, directory)
            handles, _, _ = self._logs.flush()
            warnings += cutter.rewind(saved.logs, handles, facts.ends, facts.made)
            self._discard(roots)
            folders.merge(
                moved, facts.removed, lambda path: False, recorder.aside
            )  # the root may have been in a new folder
            done = self._agree(repeats.listed(recorder.run), _union)
            recorder.calls.repeats = repeats.Repeats(
                [*done, *((path, step, None) for path in saved.saves)], step
            )
        recorder.tally.begin(recorder.generation)
        recorder.log.removed, recorder.log.saves = (
            dict.fromkeys(saved.removed),
            dict.fromkeys(saved.saves),
        )
        recorder.log.stepped(step)
        warnings += [
            f"{new} stays beside {old}, since it has files that are not provably this start's own"
            for new, old in moved.items()
            if new in tops and os.path.isdir(new)
        ]
        self._say(warnings)

    def _say(self, warnings: list[str]) -> None:
        recorder = self._recorder
        with recorder.unseen():
            news = recorder.aside.news()
        for sentence in [*list(dict.fromkeys(warnings))[:MAX_WARNINGS], *news]:
            say(f"distroml: {sentence.replace(recorder.folder + os.sep, '')}")

    def _is_near(self, path: str) -> bool:
        """Return whether a log is in the working directory, or in one that this start's command line names."""
        outputs = self._recorder.outputs
        return outputs.is_reached_from_inside(path) or any(
            set_aside.is_within(path, top) for top in _named_paths(self._recorder.folder)
        )

    def _roots(self) -> set[str]:
        """Return the roots that other nodes may see too."""
        recorder = self._recorder
        shared = [os.path.join(recorder.folder, recorder.run.name)] * recorder.is_external
        return {*shared, *recorder.run.roots()} - {recorder.run.own_root}

    def _chosen(self, roots: set[str]) -> list[str]:
        """Return the roots that this rank handles for all that see them."""
        task, own = f"{self._recorder.generation}.resume", self._recorder.run.own_root
        return [root for root in (own, *sorted(roots)) if segments.is_chosen(root, task)]

    def _discard(self, roots: list[str]) -> None:
        recorder = self._recorder
        # A rank that is late must not be chosen too.
        recorder.aside.adopt(self._agree(recorder.aside.listed(), _union))
        for root in roots:
            rollback.discard(root)
        recorder.log.discard_before(segments.SETUP + 1)
        recorder.log.made.clear()
        self._is_settled = True
        self._agree(None, _first)

    def _facts(self, saved: Saved, paths: list[str], directory: str) -> Facts:
        recorder, lost = self._recorder, [item.end.path for item in saved.logs]
        new = [path for path in paths if path not in lost]
        pairs = folders.paired(new, [path for path in lost if path not in paths])
        pairs += [(directory, saved.directory), *adopted_names]
        now: dict[str, dict[int, tallies.Amount]] = {}
        with suppress(OSError):
            for run in os.scandir(self._kept_tallies) if self._kept_tallies else ():
                now |= tallies.read(run.path)
        now |= tallies.read(os.path.join(recorder.folder, recorder.run.name, segments.TALLIES))
        now |= tallies.read(recorder.run.own, saved.moment[0])
        return Facts(
            roots=self._roots() | set(saved.roots),
            renames={rename for pair in pairs for rename in folders.renames_between(*pair)},
            removed=set(saved.removed),
            ends={(end.path, end.size, end.tail[-logs.LAST_BYTES :]) for end, *_ in saved.logs},
            made=set(recorder.log.made),
            before={saved.tally: saved.counts},
            now=now,
        )

    def _undo(self, undo: Rollback, facts: Facts, cutter: Cutter) -> list[str]:
        decided = self._decide(undo, Request(removed=facts.removed))
        warnings = undo.carry_out(decided)
        known = {path for path, *_ in facts.ends}
        for path, size in undo.first_appends().items():
            if path not in known:
                warnings += cutter.take_back_appends(path, size)
        for entry in (entry for verdict in decided for entry in verdict.undone):
            if entry.is_setup and entry.change.before is not None:
                set_aside.release(entry.change.path, self._recorder.folder, self._run_id)
        new = [path for verdict in decided for path, old in verdict.wanted.items() if old is None]
        for path in sorted(new, reverse=True):
            with suppress(OSError):  # a new directory may have had only a log left
                os.rmdir(path)
        return warnings

    def _decide(self, undo: Rollback, request: Request) -> list[Verdict]:
        """Return verdicts with which no rank undoes its part of a save that stays on another's file system."""
        staying, own = set["Save"](), set["Save"]()
        while True:
            decided = undo.decide(request._replace(staying=staying - own))
            refused = [verdict for verdict in decided if not verdict.wanted and verdict.obstacles]
            parts = [
                entry
                for verdict in refused
                for entry in verdict.staying
                if entry.change.is_essential
            ]
            found = {save_of(entry) for entry in parts if not entry.is_setup}
            own = own if staying else found  # these keep their own reasons
            found = self._agree(staying | found, _union)
            if found == staying:
                return decided
            staying = found

    @property
    def _first_setup(self) -> tuple[int, int]:
        return self.trial_generation or self._recorder.generation, segments.SETUP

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
            recorder.follow_moved()
            atexit.register(recorder.remove_links)
        with suppress(OSError):
            os.chdir(moved_path(directory, opened.moved))
        warnings = list(descriptors.follow(opened.moved))
        for file, _ in opened.files():
            with suppress(Exception):  # it may be closed
                opened.after_append(file, descriptors.reopened[file.fileno()])
        return warnings


def _named_paths(folder: str) -> set[str]:
    """Return the real paths that the words of the script's command line have in the working directory."""
    words = {word.rpartition("=")[2] for word in sys.argv[1:]}
    return {os.path.realpath(os.path.join(folder, word)) for word in words if word}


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
