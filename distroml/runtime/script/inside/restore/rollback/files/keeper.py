"""One rank's part in keeping a script's files in step with its memory snapshots."""

from __future__ import annotations

import atexit
import os
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.workdir import set_aside
from distroml.runtime.script.inside.injected.workdir.save_files import SET_ASIDE
from distroml.runtime.script.inside.injected.workdir.undo import (
    delegation,
    folders,
    moves,
    repeats,
    rollback,
    segments,
    tallies,
    versions,
)
from distroml.runtime.script.inside.injected.workdir.undo.recording.writer import MAX_CHANGED
from distroml.runtime.script.inside.injected.workdir.undo.rollback import Rollback
from distroml.runtime.script.inside.injected.workdir.undo.verdicts import Request, save_of
from distroml.runtime.script.inside.restore.rollback.files import leftovers, logs
from distroml.runtime.script.inside.restore.rollback.files.continuing import Start, Trained
from distroml.runtime.script.inside.restore.rollback.files.cutting import Cutter
from distroml.runtime.script.inside.restore.rollback.files.logs import Log, RankLogs
from distroml.runtime.script.inside.restore.rollback.files.records import Done, Records, done_since
from distroml.runtime.script.inside.restore.rollback.network.peers import union
from distroml.runtime.script.inside.state.edits.places import Places
from distroml.runtime.script.inside.state.variables.changes import adopted_names

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder
    from distroml.runtime.script.inside.injected.workdir.undo.verdicts import Save, Verdict
    from distroml.runtime.script.inside.restore.rollback.plans import RankInfo
    from distroml.runtime.script.inside.state.logs.ends import End

MAX_WARNINGS = 32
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
    changed: tuple[str, ...] = ()
    """The files that training was seen to change, in this start or an earlier one."""
    trained_ns: tuple[int, int] = (0, 0)
    """The times at which the run's loop began, and of the snapshot."""
    spared: tuple[tuple[str, int], ...] = ()
    """The items of ``Sparing.until_ns``."""
    done: tuple[Done, ...] = ()
    """What an earlier run has removed and made in steps that are still to be repeated."""
    earlier_runs: tuple[str, ...] = ()
    """The runs that had ended before, so that none of their lines follow the snapshot."""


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
    """The tallies at the snapshot."""
    starts: set[tuple[str, int]]
    """The runs and generations in which those began."""
    cutters: dict[str, int]
    """For each log, the rank that cuts it first."""
    changed: set[str]
    first_setups: set[tuple[int, int]]
    emptied: set[str]
    """The files that the ranks' present setup has written anew."""


class Files:
    """A rank's undo log and logs. All ranks make the same calls. No trouble with a file fails the script."""

    def __init__(self, recorder: Recorder, agree: Agree, rank_info: RankInfo) -> None:
        self._recorder, self._agree, self._rank = recorder, agree, rank_info.rank
        self._logs = RankLogs(recorder)
        self._interval = self._taken = 0
        """The numbers of the present interval, and of the last snapshot that this process has taken."""
        self._has_resumed = False
        self._records, self._done = Records(recorder, rank_info), list[Done]()
        self._trained_ns, self._settled = time.time_ns(), 0

    def keep_tallies_in(self, state_directory: str) -> None:
        """Keep the proof of what this run writes beside its states, for a run that continues from one."""
        self._records.begin(state_directory)

    def begin_steps(self) -> None:
        """Note that the setup is over in a start without a snapshot. A framework's setup goes on after the ranks have met."""
        self._trained_ns = time.time_ns()

    def capture(self) -> Saved:
        """Flush the logs, and begin the interval that a resume from the present snapshot would undo."""
        recorder, log = self._recorder, self._recorder.log
        self._interval += 1
        with recorder.unseen():
            self._settle()
            ends, directory = self._logs.capture(), _current_directory()
        recorder.begin_interval(self._interval)
        self._done = [row for row in self._done if row[1] >= log.step]
        return Saved(
            moment=(recorder.generation, self._interval),
            logs=ends,
            tally=recorder.tally.name,
            counts=recorder.tally.amounts.copy(),
            roots=[root for root in log.roots if root != recorder.run.own_root],
            removed=list(log.removed),
            directory=directory,
            saves=tuple(log.saves.copy()),
            changed=tuple(log.changed.copy()),
            trained_ns=(self._trained_ns, time.time_ns()),
            spared=tuple(recorder.sparing.until_ns.copy().items()),
            done=tuple(self._done),
            earlier_runs=self._records.earlier_runs,
        )

    def after_snapshot(self, *, is_taken: bool, follows_failure: bool) -> None:
        """Free what only older snapshots need. The one before this one serves until this one is replicated.

        If none was taken, a failure still goes back to the last one, so its interval goes on.
        """
        log = self._recorder.log
        if is_taken:
            if not follows_failure:
                log.discard_before(self._taken)
            log.seal()
            self._taken = self._interval
        elif not (self._taken or self._has_resumed):
            self.stop()
        elif log.prolong_last_interval():
            self._interval -= 1

    def stepped(self, step: int) -> None:
        self._recorder.log.stepped(step)
        self._recorder.creations.touch()

    def end(self) -> None:
        """Drop what a recovery has set aside, as far as the training has written it again."""
        with self._recorder.unseen(), suppress(OSError):
            if listed := self._recorder.aside.listed():
                self._logs.flush()
                for path in {path for path, *_ in listed}:
                    self._recorder.aside.drop_repeated(path, is_final=True)

    def stop(self) -> None:
        """Record no more, since no snapshot will be used."""
        self._recorder.begin_interval(None)
        self._recorder.log.discard_before(self._interval + 1)

    def go_on(self) -> None:
        """Leave the files as they are, since the script goes on without a snapshot."""
        recorder = self._recorder
        if self._settled == recorder.generation:
            return
        recorder.begin_interval(None)
        with recorder.unseen():
            roots = self._agree(self._roots(), union)
            self._discard(self._chosen(roots))

    def undo_setup(self, *, is_alone: bool = False) -> None:
        """Leave the files as they were before this start, since it ends without training.

        Args:
            is_alone: the other ranks may not come. What they write later is undone when the run ends.
        """
        recorder, run = self._recorder, self._recorder.run
        with recorder.unseen():
            _, paths, _ = self._logs.flush()
            recorder.vouch_for(logs.Descriptors(recorder.outputs.includes).paths)
            recorder.begin_interval(None)
            first, roots = run.first_setup(), self._roots()
            if not is_alone:  # or a rank would flush into a log that has come back
                paths = list(self._agree(set(paths), union))
            # Each rank of a node tries to take back its appends, since only the last to flush finds them all explained.
            of_node = rollback.setups_of_node(run, [run.own_root, *roots], first)
            undo = Rollback(run, self._chosen(roots), recorder.aside, first, is_of_setups=True)
            appends = rollback.first_appends([*of_node, *undo.entries])
            warnings = undo.carry_out(decided := undo.decide(Request()))
            if not is_alone:
                least = self._agree(appends, _least)
                appends = {path: least[path] for path in appends}
            counted = tallies.read(run.own)
            own = {name: counted[name] for name in counted if tallies.start_of(name)[1] >= first[0]}
            leftovers.remove(undo, paths)
            for path, size in appends.items():
                Cutter(recorder, {}, own).take_back_appends(path, size)
            if not warnings:  # the next start writes the same again
                undone = [path for verdict in decided for path in verdict.wanted]
                recorder.aside.drop_untold([*undone, *appends])
            if first[0] == 1:
                self._records.discard_own()
            self._say(warnings + self._undo_abandoned_setups())

    def roll_back(self, saved: Saved, step: int, places: Places | None = None) -> None:
        """Undo what the lost processes did after the snapshot, and what restarts did before they loaded it.

        The undo log does not reach back to a kept state, so only this run's setups and the logs go back for one.

        Args:
            places: how this start differs from the one that kept the state, or None for a snapshot in memory.
        """
        recorder, is_kept = self._recorder, places is not None
        start = Start(places or Places(), recorder.folder, recorder.began_ns)
        with recorder.unseen():
            if is_kept:
                self._records.inherit()
            _, paths, _ = self._logs.flush()
            descriptors = logs.Descriptors(recorder.outputs.includes)
            recorder.vouch_for(descriptors.paths)
            emptied = {path for path, own in recorder.log.written.items() if own.writes}
            recorder.begin_interval(None)
            recorder.hiding.hide(SET_ASIDE)
            spared, directory = start.spared(dict(saved.spared), saved.saves), _current_directory()
            warnings = [
                f"{end.path} also has the lines of the start that the state comes from, and they stay"
                for end, *_ in saved.logs
                if end.path in paths and start.is_others(end.path)
            ]
            former = {start.translated(item.end.path): item.end.path for item in saved.logs}
            saved = self._seen_from(start, saved, paths) if is_kept else saved
            own = self._facts(start, saved, paths, directory)._replace(emptied=emptied)
            facts: Facts = self._agree(own, _merged)
            roots = self._chosen(facts.roots)
            cutter = self._cutter(facts, saved, roots, former)
            warnings += [warning for root in roots for warning in moves.finish(root)]
            since = max(facts.first_setups) if is_kept else saved.moment
            undo = Rollback(recorder.run, roots, recorder.aside, since, is_of_setups=is_kept)
            trained = Trained(facts.changed, *saved.trained_ns)
            moved, merged = self._merge_folders(start, undo, facts, trained)
            changed, unchanged = trained.divide(
                {path: history[0].change.before for path, history in undo.histories.items()}
            )
            news = {path for path in unchanged & _rewritten(undo) if start.has_news_for(path)}
            warnings += self._undo(undo, facts, cutter, news)
            if _has_removed_in_setup(undo):  # what a new path stands for may be back only now
                undo.look()
                later, also_merged = self._merge_folders(start, undo, facts, trained)
                moved, merged = later | moved, merged | also_merged
            warnings += self._undo_abandoned_setups() if is_kept else []
            tops = {new: old for new, old in moved.items() if _is_renamed(new, old)}
            tops = self._agree(tops, union)
            warnings += self._follow(tops, descriptors, directory)
            handles, _, _ = self._logs.flush()
            has_proof = self._records.are_kept and any(saved.trained_ns)

            def is_alone(path: str) -> bool:
                return not is_kept or (path in facts.emptied and not has_proof)

            # One rank goes first, or all that share a log would copy its end and take back its tallies.
            for is_first in (True, False):
                some = [
                    log
                    for log in saved.logs
                    if (facts.cutters[log.end.path] == self._rank) == is_first
                ]
                warnings += cutter.rewind(some, handles, facts.ends, facts.made, is_alone)
                if is_first:
                    cutter.taken_back = self._agree(cutter.taken_back, union)
            self._discard(roots)
            # The root may have been in a new folder.
            folders.merge(moved, facts.removed, lambda path: False, recorder.aside)
            self._go_on_from(saved, step, changed | merged if is_kept else set())
            self._trained_ns = time.time_ns() if is_kept else saved.trained_ns[0]
        recorder.sparing.begin(spared)
        warnings += [
            f"{new} stays beside {old}, since it has files that are not provably this start's own"
            for new, old in moved.items()
            if new in tops and os.path.isdir(new)
        ]
        self._say(warnings)

    def _seen_from(self, start: Start, saved: Saved, paths: list[str]) -> Saved:
        """Return a kept state's files at the paths that they have for this start, without those of another start."""

        def here(path: str) -> str:
            return path if (new := start.translated(path)) == path else os.path.realpath(new)

        beside = {folders.undated(os.path.dirname(path)) for path in paths}

        def is_left(end: End) -> bool:
            """Return whether the setup had opened a log in a folder in which this start has none."""
            folder = os.path.dirname(here(end.path))
            is_adopted = any(os.path.basename(lost) in folder for _, lost in adopted_names)
            is_of_setup = end.is_open or "tfevents" in os.path.basename(end.path)
            return is_of_setup and not (folders.undated(folder) in beside or is_adopted)

        def is_continued(old: str) -> bool:
            path = here(old)
            is_written_there = path != old and old in paths
            is_reached = path in paths or self._is_near(path)
            is_left_behind = path != old and not os.path.exists(path)
            return is_reached and not (is_written_there or is_left_behind or start.is_others(path))

        journaled = self._journaled_since(saved.trained_ns[1]) if any(saved.trained_ns) else []
        return saved._replace(
            logs=[
                Log(msgspec.structs.replace(end, path=here(end.path)))
                for end, *_ in saved.logs
                if is_continued(end.path) and not (start.may_differ and is_left(end))
            ],
            roots=[],
            removed=[*map(start.translated, saved.removed)],
            directory=start.translated(saved.directory),
            saves=tuple(map(start.translated, saved.saves)),
            changed=tuple(map(start.translated, saved.changed)),
            done=tuple(
                (start.translated(path), at, left) for path, at, left in (*saved.done, *journaled)
            ),
        )

    def _journaled_since(self, since_ns: int) -> list[Done]:
        journaled = self._records.journaled(self._agree(since_ns, min))
        return done_since(self._agree(journaled, union), since_ns)

    def _cutter(
        self, facts: Facts, saved: Saved, roots: list[str], former: dict[str, str]
    ) -> Cutter:
        """Return the cutter for logs that had the ``former`` paths at the snapshot. This rank reads the tallies in ``roots``."""
        copies = self._records.counted()
        for root in roots:
            copies |= tallies.read(os.path.join(root, segments.TALLIES))
        oldest = dict(sorted(facts.starts, reverse=True))
        own = tallies.read(self._recorder.run.own, oldest.get(self._records.run_id, 0))
        # A copy on a shared file system may lag behind the node's own.
        counted = self._agree(copies, union) | self._agree(own, union)
        now = {name: counted[name] for name in counted if not _is_before(name, saved, oldest)}
        before = {name: facts.before[name] for name in facts.before if name in counted}

        def before_cut(path: str, names: Collection[str]) -> None:
            self._records.take_back({path, former.get(path, path)}, names, before)

        renames = {old: new for new, old in former.items()}
        return Cutter(
            self._recorder,
            tallies.renamed(before, renames),
            tallies.renamed(now, renames),
            before_cut,
        )

    def _merge_folders(
        self, start: Start, undo: Rollback, facts: Facts, trained: Trained
    ) -> tuple[dict[str, str], set[str]]:
        """Merge the dated paths of the setups into those that they stand for.

        Return these pairs, and those of the older files that training has changed.
        """
        recorder = self._recorder
        named = _named_paths(recorder.folder) | start.places.named
        moved = folders.moves(undo.entries, facts.renames, recorder.generation, named)
        made = folders.made_by_setups(undo.entries)
        moved = {new: old for new, old in moved.items() if old in made or not start.is_others(old)}
        olds = {
            old: versions.stamp_of(old)
            for new, old in moved.items()
            if made[new] == recorder.generation
        }
        changed, unchanged = trained.divide(olds)
        if moved:
            outdated = unchanged if start.may_differ else set()
            folders.merge(
                moved,
                facts.removed,
                lambda path: not undo.doubt_about(path),
                recorder.aside,
                outdated,
            )
            undo.look()
        return moved, changed

    def _go_on_from(self, saved: Saved, step: int, changed: set[str]) -> None:
        """Remember what the snapshot remembered, and let the script repeat the steps whose files have stayed."""
        recorder, log = self._recorder, self._recorder.log
        self._done, self._has_resumed = list(saved.done), True
        recorder.calls.repeats = repeats.Repeats(
            [
                *((path, at, versions.decoded(left)) for path, at, left in saved.done),
                *self._agree(repeats.listed(recorder.run), union),
                *((path, step, None) for path in saved.saves),
            ],
            step,
        )
        recorder.tally.begin(recorder.generation)
        log.removed, log.saves = dict.fromkeys(saved.removed), dict.fromkeys(saved.saves)
        log.changed = dict.fromkeys([*self._agree(changed, union), *saved.changed][:MAX_CHANGED])
        log.stepped(step)

    def _undo_abandoned_setups(self) -> list[str]:
        recorder, state = self._recorder, os.environ.get(line.STATE_DIR)
        return rollback.undo_abandoned_setups(recorder.run, recorder.aside, state) if state else []

    def _settle(self) -> None:
        """Note that no later start of this run is to undo the setups so far."""
        if self._settled != (generation := self._recorder.generation):
            self._settled = generation
            with suppress(OSError):
                self._recorder.run.add(segments.SETTLED, [generation])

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
        return [root for root in (own, *sorted(roots)) if delegation.is_chosen(root, task)]

    def _discard(self, roots: list[str]) -> None:
        recorder = self._recorder
        # A rank that is late must not be chosen too.
        recorder.aside.adopt(self._agree(recorder.aside.listed(), union))
        for root in roots:
            rollback.discard(root)
        recorder.log.discard_before(segments.SETUP + 1)
        recorder.log.made.clear()
        self._settle()
        self._agree(True, all)

    def _facts(self, start: Start, saved: Saved, paths: list[str], directory: str) -> Facts:
        recorder, lost = self._recorder, [item.end.path for item in saved.logs]
        new = [path for path in paths if path not in lost]
        pairs = folders.paired(new, [path for path in lost if path not in paths])
        pairs.append((directory, saved.directory))
        if start.may_differ:  # a name with another number may be the user's choice
            pairs = [pair for pair in pairs if len({*map(folders.undated, pair)}) == 1]
        pairs += adopted_names
        return Facts(
            roots=self._roots() | set(saved.roots),
            renames={rename for pair in pairs for rename in folders.renames_between(*pair)},
            removed=set(saved.removed),
            ends={(end.path, end.size, end.tail[-logs.LAST_BYTES :]) for end, *_ in saved.logs},
            made=set(recorder.log.made),
            before={saved.tally: saved.counts} if saved.counts else {},
            starts=_starts_of(saved),
            cutters=dict.fromkeys(lost, self._rank),
            changed={*saved.changed, *saved.removed, *saved.saves, *lost},
            first_setups={recorder.run.first_setup()},
            emptied=set(),
        )

    def _undo(self, undo: Rollback, facts: Facts, cutter: Cutter, news: set[str]) -> list[str]:
        decided = self._decide(undo, Request(removed=facts.removed, news=news))
        warnings = undo.carry_out(decided, news)
        known = {path for path, *_ in facts.ends}
        for path, size in rollback.first_appends(undo.entries).items():
            if path not in known:
                warnings += cutter.take_back_appends(path, size)
        for entry in (entry for verdict in decided for entry in verdict.undone):
            if entry.is_setup and entry.change.before is not None:
                set_aside.release(entry.change.path, self._recorder.folder, self._records.run_id)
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
            found = self._agree(staying | found, union)
            if found == staying:
                return decided
            staying = found

    def _follow(
        self, moved: dict[str, str], descriptors: logs.Descriptors, directory: str
    ) -> list[str]:
        """Lead this process's handles, paths and current directory to the files that stay."""
        recorder, opened = self._recorder, self._recorder.opened
        opened.moved.add(moved, own=recorder.log.made)
        followed = opened.moved.followed
        opened.appended = {followed(path): is_main for path, is_main in opened.appended.items()}
        if opened.moved:
            recorder.follow_moved()
            atexit.register(recorder.remove_links)
        with suppress(OSError):
            os.chdir(followed(directory))
        warnings = list(descriptors.follow(followed))
        for file, _ in opened.files():
            with suppress(Exception):  # it may be closed
                opened.after_append(file, descriptors.reopened[file.fileno()])
        return warnings


def _rewritten(undo: Rollback) -> set[str]:
    """Return the files that end up as written anew, rather than removed or moved there."""
    found = set()
    for path, history in undo.histories.items():
        kinds = [entry.change.kind for entry in history if entry.change.kind != segments.CONTINUED]
        if undo.scene.now[path] and kinds[-1:] == [segments.WRITTEN]:
            found.add(path)
    return found


def _has_removed_in_setup(undo: Rollback) -> bool:
    return any(entry.is_setup and entry.change.kind == segments.REMOVED for entry in undo.entries)


def _starts_of(saved: Saved) -> set[tuple[str, int]]:
    try:
        return {tallies.start_of(saved.tally)}
    except ValueError:  # the tallies of 0.5.0 have other names
        return set()


def _is_before(tally: str, saved: Saved, oldest: dict[str, int]) -> bool:
    """Return whether the process of a tally had ended before a snapshot, whose ``oldest`` generations are given by run."""
    run, generation = tallies.start_of(tally)
    return run in saved.earlier_runs or generation < oldest.get(run, 0)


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


def _least(sizes: list[dict[str, int]]) -> dict[str, int]:
    rows = (row for of_rank in sizes for row in of_rank.items())
    return dict(sorted(rows, key=lambda row: row[1], reverse=True))


def _merged(facts: list[Facts]) -> Facts:
    return Facts(*map(union, zip(*facts, strict=True)))
