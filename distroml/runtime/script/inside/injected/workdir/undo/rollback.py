"""Reads an undo log and the files that it concerns, and has ``verdicts`` decide and ``moves`` act.

Every function may be interrupted, and repeated by another process.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import stat

from ..save_files import may_be_data, names
from . import delegation, moves, outputs, repeats, segments, verdicts, versions
from .aside import Aside, listing
from .recording.ownership import LISTS
from .segments import APPENDED, CROWDED, PREFIX, TALLIES, TRAINED
from .verdicts import Neighbour, Request, Scene, save_of
from .versions import FILE, is_same, stamp_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from .segments import Entry, Run
    from .verdicts import Save, Verdict
    from .versions import Stamp

MAX_NEIGHBOURS = 10_000
"""The entries of one folder that are searched for parts of a save that no hook has seen."""
MAX_INNER_NEIGHBOURS = 64
TURN_S, SEGMENT_S = 10.0, 0.02
"""How long a rank waits while another undoes the setups at the run's end, and how much longer for each segment."""
_HEAD_BYTES = 4096


class Rollback:
    """The changes in some roots of an undo log from a generation's interval on, and the state of their files."""

    def __init__(
        self,
        run: Run,
        roots: Iterable[str],
        aside: Aside,
        since: tuple[int, int] = (0, 0),
        *,
        is_of_setups: bool = False,
    ) -> None:
        self._run, self._aside = run, aside
        found = [segment for root in roots for segment in segments.segments_in(root)]
        everything = [entry for segment in found for entry in segment.entries()]
        self._known = {entry.change.path for entry in everything}
        self.entries = sorted(
            (
                entry
                for entry in everything
                if entry.order[:2] >= since
                if entry.is_setup or not is_of_setups
            ),
            key=lambda entry: entry.order,
        )
        self._incomplete = {segment[1:3] for segment in found if segment.is_incomplete}
        self.histories = verdicts.histories(self.entries)
        self.look()

    def look(self) -> None:
        """Read the state of the files."""
        now = {path: stamp_of(path) for path in self.histories}
        files = {path: stamp for path, stamp in now.items() if stamp and stamp.kind == FILE}
        self._sources = {stamp: path for path, stamp in now.items() if stamp}
        self._held: dict[Stamp, str] = {}
        for segment, _, change, *_ in self.entries:
            if change.before and change.held and change.kind != CROWDED:
                file = os.path.join(segment.path, change.held)
                if is_same(stamp_of(file), change.before):
                    self._held[change.before] = file
        self._sources.update(self._held)
        folders = {os.path.dirname(path) for path in now}
        self.scene = Scene(
            now=now,
            available=self._sources,
            half_written=set(filter(outputs.is_half_written, files)),
            flags=set(filter(_is_flag, files)),
            essential={
                path
                for path, stamp in files.items()
                if outputs.may_hold_state(path, self._name(path), stamp.size)
            },
            neighbours={folder: list(self._neighbours(folder)) for folder in folders},
            incomplete=self._incomplete,
            room_bytes=min(map(_free_bytes, folders), default=0),
        )

    def interrupted(self) -> list[Entry]:
        """Return the writes that a failure has interrupted. The training thread's before a snapshot are never among them."""
        lasts = (
            history[-1]
            for history in self.histories.values()
            if verdicts.is_interrupted(history, self.scene)
        )
        return [last for last in lasts if last.change.in_background or not last.segment.is_sealed]

    def doubt_about(self, path: str) -> str:
        """Return why a file may be more than the work of the changes here, or "" if it is not."""
        is_half = path in self.scene.half_written
        return verdicts.doubt_about(self.histories[path], 0, stamp_of(path), is_half=is_half)

    def decide(self, request: Request) -> list[Verdict]:
        interrupted = {*request.interrupted, *map(save_of, self.interrupted())}
        return verdicts.decide(self.entries, self.scene, request._replace(interrupted=interrupted))

    def carry_out(self, decided: list[Verdict], news: Collection[str] = ()) -> list[str]:
        """Undo what the verdicts on a request with these ``news`` allow. Return a sentence for each kind of thing that stays."""
        self._keep_replaced(news)
        undone = [entry for verdict in decided for entry in verdict.undone]
        try:
            warnings = self._undo(decided, undone) if undone else []
        except OSError as error:
            paths = listing(sorted({entry.change.path for entry in undone}))
            warnings = [
                f"the recovery leaves {paths} as they are, since it cannot set them aside ({error.strerror})"
            ]
        with contextlib.suppress(OSError):
            repeats.note(self._run, self.entries, self.scene.flags)
        staying = [
            entry
            for verdict in decided
            for entry in verdict.staying
            if entry.change.path not in news
        ]
        self._rescue(staying + undone * bool(warnings))
        return warnings + _sentences(decided)

    def _undo(self, decided: list[Verdict], undone: list[Entry]) -> list[str]:
        scene, root = self.scene, undone[0].segment.root
        steps = [item for verdict in decided for item in verdict.wanted.items()]
        wanted = dict(steps)
        final = set(wanted.values())
        # Keep each save of the lost steps that a restart's setup has replaced since.
        for path, old in steps:
            if old in self._held and old not in final:
                self._aside.keep(self._held[old], path)
        dropped = [
            path
            for path in scene.half_written
            if path in wanted and (now := scene.now[path]) and not is_same(now, wanted[path])
            if verdicts.ROOM_TO_REPEAT * now.size > scene.room_bytes
        ]
        moves.commit(
            root,
            moves.prepare(root, wanted, scene.now, self._sources, self._aside, dropped),
            undone,
        )
        warnings = moves.finish(root)
        return warnings + [
            f"the disk has no room to keep the incomplete {path}" for path in dropped
        ]

    def _rescue(self, staying: list[Entry]) -> None:
        """Set aside the old versions that may be the only whole ones: those that a setup or an unfinished save has replaced."""
        broken = set(map(save_of, self.interrupted()))
        broken |= {
            save_of(history[-1])
            for history in self.histories.values()
            if _is_unfinished(history[-1])
        }
        for entry in staying:
            path, old = entry.change.path, entry.change.before
            is_precious = entry.is_setup or (save_of(entry) in broken and entry.change.is_essential)
            if is_precious and old in self._held and not is_same(old, stamp_of(path)):
                with contextlib.suppress(OSError):
                    self._aside.keep(self._held[old], path)

    def rescue_all(self) -> None:
        """Set aside what the setups have replaced, and leave the files as they are."""
        self._rescue(self.entries)

    def _keep_replaced(self, paths: Iterable[str]) -> None:
        """Set aside the versions that these files had before their first changes, unless they have those bytes again."""
        for path in paths:
            old = self.histories[path][0].change.before
            if old in self._held and not versions.is_contained(self._held[old], path):
                with contextlib.suppress(OSError):
                    self._aside.keep(self._held[old], path)

    def _name(self, path: str) -> str:
        return outputs.name_of(path, self._aside.folder)

    def _neighbours(self, folder: str) -> Iterator[Neighbour]:
        for path, status in _listed(folder, MAX_NEIGHBOURS):
            refers_to, modified_ns, is_data = "", status.st_mtime_ns, False
            if stat.S_ISDIR(status.st_mode):  # a store such as lmdb's is a directory
                inner = _listed(path, MAX_INNER_NEIGHBOURS) if path not in self._known else ()
                parts = [
                    part
                    for part in inner
                    if names.suggests_state(self._name(part[0])) or part[0].endswith(".mdb")
                ]
                times_ns = [part[1].st_mtime_ns for part in parts if self._is_data(*part)]
                modified_ns, is_data = max(times_ns, default=0), bool(times_ns)
            elif stat.S_ISLNK(status.st_mode):
                with contextlib.suppress(OSError):
                    refers_to = os.readlink(path)
            elif stat.S_ISREG(status.st_mode) and self._is_recent(status):
                is_data = self._is_data(path, status)
                if status.st_size <= outputs.MAX_FLAG_BYTES and not names.is_log(path):
                    refers_to = os.fsdecode(_head_of(path)).strip()
            yield Neighbour(path, modified_ns, is_data, refers_to)

    def _is_recent(self, status: os.stat_result) -> bool:
        return status.st_mtime_ns >= self.entries[0].change.step_began_ns

    def _is_data(self, path: str, status: os.stat_result) -> bool:
        if path in self._known or not (stat.S_ISREG(status.st_mode) and self._is_recent(status)):
            return False
        name = os.path.basename(path)
        is_named = may_be_data(name) or names.suggests_state(name)
        return bool(is_named) and b"\0" in _head_of(path)


def setups_of_node(run: Run, roots: Iterable[str], since: tuple[int, int]) -> list[Entry]:
    """Return the changes that this node's setups have made from a generation's interval on."""
    return [
        entry
        for root in roots
        for segment in segments.segments_in(root)
        if segment.node == run.node and segment.interval == segments.SETUP and segment[1:3] >= since
        for entry in segment.entries()
    ]


def first_appends(entries: Iterable[Entry]) -> dict[str, int]:
    """Return each log that these changes first appended to, with its least size before that, or -1 if it is new."""
    sizes: dict[str, int] = {}
    for change in (entry.change for entry in entries):
        if change.kind == APPENDED and not change.in_background:
            size = change.before.size if change.before else -1
            sizes[change.path] = min(size, sizes.get(change.path, size))
    return sizes


def undo_interrupted_save(
    run: Run, roots: Iterable[str], aside: Aside, unfinished: Collection[str], *, has_failed: bool
) -> list[str]:
    """Undo the save that a failure has interrupted, before the restarted script can load it. Return sentences about that.

    Its logs stay, since the snapshot may not be used.

    Args:
        unfinished: the real paths of saves that are known to lack something.
        has_failed: the last start failed before its first step, perhaps on the newest save.
    """
    rollback = Rollback(run, roots, aside)
    is_sealed = {
        segment: segment.is_sealed for segment in {entry.segment for entry in rollback.entries}
    }
    repeated = [
        entry
        for entry in rollback.entries
        if not (entry.is_setup or entry.change.in_background or is_sealed[entry.segment])
        if entry.change.kind not in (APPENDED, CROWDED)
    ]
    suspects = rollback.interrupted() + [
        entry for entry in repeated if entry.change.path in unfinished
    ]
    saves = set(map(save_of, suspects + repeated[-1:] * has_failed))
    first = min(saves & set(map(save_of, repeated)), default=None)
    only: set[Save] = saves | {
        save_of(entry) for entry in repeated if first and save_of(entry) >= first
    }
    if not only:
        return []
    decided = rollback.decide(Request(interrupted=set(map(save_of, suspects)), only=only))
    warnings = rollback.carry_out(decided)
    paths = {entry.change.path for entry in suspects}
    undone = sorted(path for verdict in decided for path in verdict.wanted if path in paths)
    return (
        [f"the interrupted save of {path} is undone" for path in undone[:1]]
        + warnings
        + aside.news()
    )


def discard(root: str) -> None:
    """Remove a root with all of its segments. Its tallies stay."""
    moves.discard(root)
    for segment in segments.segments_in(root):
        segment.discard()
    delegation.discard_marks(root)


def undo_abandoned_setups(run: Run, aside: Aside, state: str) -> list[str]:
    """Put back what earlier runs with this state directory have emptied, if their hosts died in a setup. Return warnings.

    No such run is alive, since this one has the directory. One of all ranks that see a root handles it.
    """
    sentences: list[str] = []
    with contextlib.suppress(OSError), os.scandir(aside.folder) as entries:
        roots = [entry.path for entry in entries if entry.name.startswith(PREFIX)]
        for root in sorted(roots, key=os.path.getmtime, reverse=True):
            found = [] if os.path.basename(root) == run.name else segments.segments_in(root)
            task = f"{run.name}-{aside.generation}"
            are_setups = found and all(segment.interval == segments.SETUP for segment in found)
            if not (
                are_setups and found[0].is_for_state(state) and delegation.is_chosen(root, task)
            ):
                continue
            if all(segment.is_for_state(state) for segment in found):
                sentences += moves.finish(root)
                undo = Rollback(run, [root], aside)
                sentences += undo.carry_out(undo.decide(Request()))
                discard(root)
            else:
                delegation.give_up(root, task)
    return sentences


def end(run: Run, rank: int | None = None, *, has_failed: bool = False) -> list[str]:
    """Remove the segments of this node's processes, or only those of one rank, since the run is over.

    Return sentences about the old versions that stay, because the run has ended in the middle of a save.

    Args:
        has_failed: the script has not come to its end. If it was still in its setup, what that has replaced comes back.
    """
    sentences = []
    for root in run.roots():
        place = os.path.dirname(root)
        found = segments.segments_in(root)
        own = [
            segment
            for segment in found
            if segment.node == run.node and rank in (None, segment.rank)
        ]
        if root != run.own_root:
            aside = Aside(
                run,
                place,
                max((segment.generation for segment in own), default=0),
                is_external=True,
            )
            if has_failed and any(
                segment[1:3] >= run.first_setup() and segment.interval == segments.SETUP
                for segment in own
            ):
                undo = functools.partial(_undo_last_setups, run, root, aside)
                wait_s = TURN_S + SEGMENT_S * len(found)
                sentences += delegation.in_rounds(root, "end", undo, wait_s)
            else:
                sentences += moves.finish(root)
            for history in verdicts.histories(
                entry for segment in own for entry in segment.entries()
            ).values():
                with contextlib.suppress(OSError):
                    _rescue_at_end(history[-1], aside)
            sentences += aside.news()
        for segment in own:
            segment.discard()
        for name in (TALLIES, LISTS):
            delegation.remove_together(os.path.join(root, name))
        if not segments.segments_in(root):
            discard(root)
    Aside(run, "", 0, is_external=True).drop_all_repeated()
    if rank is None:
        run.remove_links()
    return sentences


def _undo_last_setups(run: Run, root: str, aside: Aside) -> list[str]:
    sentences = moves.finish(root)
    undo = Rollback(run, [root], aside, first := run.first_setup(), is_of_setups=True)
    if max(run.listed(TRAINED), default=0) < first[0]:
        return sentences + undo.carry_out(undo.decide(Request()))
    undo.rescue_all()
    return sentences


def _rescue_at_end(last: Entry, aside: Aside) -> None:
    """Keep the predecessor of a file that is half written. One that is still empty gives way to it."""
    path, old = last.change.path, os.path.join(last.segment.path, last.change.held)
    if not (
        _is_unfinished(last) and last.change.held and is_same(stamp_of(old), last.change.before)
    ):
        return
    now = stamp_of(path)
    if now is None or (now.kind == FILE and not now.size and not last.left):
        versions.put_back(old, path, keeps_inode=False)
    elif outputs.is_half_written(path):
        aside.keep(old, path)


def _is_unfinished(entry: Entry) -> bool:
    return (
        entry.change.kind == segments.WRITTEN and entry.change.is_essential and not entry.closed_ns
    )


def _sentences(decided: list[Verdict]) -> list[str]:
    """Return one sentence for each reason, with all files that stay for it."""
    by_reason: dict[str, tuple[str, dict[str, None]]] = {}
    for verdict in decided:
        staying = dict.fromkeys(entry.change.path for entry in reversed(verdict.staying))
        alone = {obstacle.path for obstacle in verdict.obstacles[1:]}
        for number, (cause, reason) in enumerate(verdict.obstacles):
            paths = [cause] * (cause in staying) + [
                path for path in (() if number else staying) if path not in alone
            ]
            if files := [
                path for path in paths if os.path.lexists(path) and not os.path.isdir(path)
            ]:
                by_reason.setdefault(reason, (cause, {}))[1].update(dict.fromkeys(files))
    return [
        f"the recovery does not undo {listing(list(paths))}, since {'it' if [*paths] == [cause] else cause} {reason}"
        for reason, (cause, paths) in by_reason.items()
    ]


def _listed(folder: str, most: int) -> Iterator[tuple[str, os.stat_result]]:
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        for entry in itertools.islice(entries, most):
            if not (
                entry.name.startswith(PREFIX) or entry.name in (names.SET_ASIDE, *names.CACHES)
            ):
                with contextlib.suppress(OSError):
                    yield entry.path, entry.stat(follow_symlinks=False)


def _head_of(path: str) -> bytes:
    with contextlib.suppress(OSError), open(path, "rb", 0) as file:
        return file.read(_HEAD_BYTES)
    return b""


def _is_flag(path: str) -> bool:
    with contextlib.suppress(OSError):
        return outputs.is_flag(path, os.lstat(path), is_new=True) and not outputs.is_half_written(
            path
        )
    return False


def _free_bytes(folder: str) -> float:
    try:
        return shutil.disk_usage(folder).free
    except OSError:  # the script has removed it
        return float("inf")
