"""Decides what a rollback undoes, and why the rest stays. Pure.

A file goes back only if it is a version that the run is known to have left, and nobody else has written it since the version
that comes back. The changes of one step are one save, and saves that share a path go back together or not at all.
"""

from __future__ import annotations

import os
import re
from typing import NamedTuple

from .segments import APPENDED, CONTINUED, CROWDED, MOVED_HERE, REMOVED, WRITTEN
from .versions import DIRECTORY, FILE, SPECIAL, is_same

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from .segments import Entry
    from .versions import Stamp

    Save = tuple[int, int, int, int]
    """The generation, the interval, the step, and for a change that stands alone, its time."""

ROOM_TO_REPEAT = 2
"""How many times the size of a save must be free for it to be set aside, since the script is going to write it again."""
BY_ANOTHER = "has been changed by something other than the script's own writes"
UNPROVEN = "cannot be shown to be the run's own last write"
NOT_HELD = "has no earlier version that could come back"
INCOMPLETE = "is in a part of the undo log that is incomplete"
ELSEWHERE = "belongs to a save of which a part must stay on another disk"
UNSEEN = "was written in a way that cannot be undone"
ONLY_SAVE = "would leave no earlier save behind"
NO_ROOM = "would not fit on the disk a second time"
_DRAFT = re.compile(r"(^|[._-])te?mp([._-]|$)")
"""The name of a save that was still to be renamed."""


class Neighbour(NamedTuple):
    """An entry of a folder in which the run has changed something."""

    path: str
    modified_ns: int
    is_data: bool
    """Whether it is a binary file that could belong to a save."""
    refers_to: str
    """The target of a link, or the text of a tiny file."""


class Scene(NamedTuple):
    """The facts on disk about the paths of an undo log."""

    now: Mapping[str, Stamp | None]
    available: Collection[Stamp]
    """The versions that are held, or are at one of the paths."""
    half_written: Collection[str] = ()
    flags: Collection[str] = ()
    essential: Collection[str] = ()
    """The paths at which there is now a file that may hold a model."""
    neighbours: Mapping[str, Sequence[Neighbour]] = {}
    incomplete: Collection[tuple[int, int]] = ()
    """The generations and intervals in which a process has failed to record a change."""
    room_bytes: float = float("inf")


class Request(NamedTuple):
    """What a rollback is asked for. By default, that is every change."""

    removed: Collection[str] = ()
    """Files that training had removed. Anything else that a restart's setup has made stays, since it may be a cache."""
    interrupted: Collection[Save] = ()
    """The saves that are known not to be whole."""
    only: Collection[Save] | None = None
    """The saves to undo. Others go with them where they must."""
    staying: Collection[Save] = ()
    """The saves of which a part must stay on another file system."""
    news: Collection[str] = ()
    """Files that stay as a setup has written them, since the user has changed what it writes."""


class Obstacle(NamedTuple):
    """Why something stays: a file, and a predicate about it."""

    path: str
    reason: str


class Verdict(NamedTuple):
    """The outcome for saves that share paths."""

    wanted: dict[str, Stamp | None]
    """The version that each path goes back to."""
    undone: list[Entry]
    staying: list[Entry]
    obstacles: list[Obstacle]


def save_of(entry: Entry) -> Save:
    """Return what the changes of one save have in common, on all ranks."""
    change, is_alone = entry.change, entry.is_setup or entry.change.in_background
    return (*entry.order[:2], -1 if entry.is_setup else change.step, change.at_ns * is_alone)


def histories(entries: Iterable[Entry]) -> dict[str, list[Entry]]:
    """Return the changes of each path, oldest first."""
    found: dict[str, list[Entry]] = {}
    for entry in sorted(entries, key=lambda entry: entry.order):
        if entry.change.kind not in (APPENDED, CROWDED):
            found.setdefault(entry.change.path, []).append(entry)
    return found


def doubt_about(history: Sequence[Entry], first: int, now: Stamp | None, *, is_half: bool) -> str:
    """Return why a file is not provably the run's own work from the change number ``first`` on, or "" if it is."""
    own: dict[object, list[Stamp | None]] = {}
    for stamp in (
        history[first].change.before,
        *(left for entry in history for left in entry.left),
    ):
        own.setdefault(stamp and stamp[:3], []).append(stamp)

    def is_own(stamp: Stamp | None) -> bool:
        return any(is_same(stamp, other) for other in own.get(stamp and stamp[:3], ()))

    since_ns = history[first].change.at_ns
    met = [(entry, entry.change.at_ns, entry.change.before) for entry in history[first + 1 :]]
    met += [(entry, *found) for entry in history for found in entry.found if found[0] > since_ns]
    for entry, at_ns, stamp in met:
        if not (is_own(stamp) or _is_empty(stamp) or _was_open(history, entry, at_ns)):
            return BY_ANOTHER
    is_emptied = any(_is_empty(stamp) for stamp in history[-1].left[-1:])
    if is_own(now) or (is_emptied and _is_empty(now)):
        return ""
    if history[-1].closed_ns:
        return BY_ANOTHER
    # The process has died between a write and its stamp. No other writer leaves a file like this.
    return "" if is_half or now is None or _is_empty(now) else UNPROVEN


def is_interrupted(history: Sequence[Entry], scene: Scene) -> bool:
    """Return whether a failure has come in the middle of the last write to a file."""
    last = history[-1]
    path, now = last.change.path, scene.now[last.change.path]
    if last.change.kind == REMOVED or is_same(now, last.change.before):
        return False
    if path in scene.half_written:
        return True
    is_as_left = now is None or _is_empty(now) or any(is_same(now, left) for left in last.left)
    is_open = last.change.kind == WRITTEN and not last.closed_ns
    return is_open and is_as_left and last.change.is_essential and not last.is_setup


def decide(entries: Sequence[Entry], scene: Scene, request: Request) -> list[Verdict]:
    """Return the verdicts on all changes that ``request`` concerns, in the order in which they build on each other."""
    judge = _Judge(entries, scene, request)
    followed = [entry for history in judge.histories.values() for entry in history]
    verdicts = []
    for is_setup in (True, False):
        groups = _groups([entry for entry in followed if entry.is_setup == is_setup])
        for group in sorted(groups, key=lambda group: group[-1].order, reverse=True):
            if request.only is None or any(save_of(entry) in request.only for entry in group):
                verdicts.append(judge.on(group))
    return verdicts


class _Judge:
    """Judges one group of saves after another, each as if the earlier verdicts had been carried out."""

    def __init__(self, entries: Sequence[Entry], scene: Scene, request: Request) -> None:
        self._scene, self._request = scene, request
        self._after = dict(scene.now)
        self._logs = {entry.change.path for entry in entries if entry.change.kind == APPENDED}
        crowds = {
            (entry.change.path, entry.change.held)
            for entry in entries
            if entry.change.kind == CROWDED
        }
        self.histories = {}
        for path, history in histories(entries).items():
            # A save in the background may be of a step before the snapshot, which is not repeated.
            last = history[-1] if is_interrupted(history, scene) else None
            history = [
                entry for entry in history if not entry.change.in_background or entry is last
            ]
            is_in_crowd = (os.path.dirname(path), path.rpartition(".")[2]) in crowds
            if is_in_crowd and not any(_must_be_followed(entry) for entry in history):
                continue
            if any(entry.change.kind != CONTINUED for entry in history):
                self.histories[path] = history

    def on(self, group: list[Entry]) -> Verdict:
        """Undo a group of saves from the oldest on, or else from an interrupted one on, or else not at all."""
        request, saves = self._request, sorted({save_of(entry) for entry in group})
        asked = request.interrupted if request.only is None else request.only
        broken = next((save for save in saves if save in asked), saves[0])
        cuts = [saves[0], broken]
        if request.only is not None:  # only what a resume is sure to repeat may go with it
            cuts = [broken, next(save for save in saves if save[:2] == broken[:2])][
                : 1 if broken[3] else 2
            ]
        refusals: list[Obstacle] = []
        for cut in dict.fromkeys(cuts):
            later = [entry for entry in group if save_of(entry) >= cut]
            if request.only is not None and cut[3]:
                later = [entry for entry in later if save_of(entry) == cut]
            wanted, alone, obstacle = self._attempt(later)
            if obstacle is None:
                self._after.update(wanted)
                undone = [
                    entry
                    for path in wanted
                    for entry in self.histories[path]
                    if save_of(entry) >= cut
                ]
                staying = [
                    entry
                    for entry in group
                    if save_of(entry) < cut or entry.change.path not in wanted
                ]
                return Verdict(
                    wanted, undone, staying, [*refusals * (request.only is None), *alone]
                )
            refusals = refusals or [obstacle]
        return Verdict({}, [], group, refusals)

    def _attempt(
        self, later: list[Entry]
    ) -> tuple[dict[str, Stamp | None], list[Obstacle], Obstacle | None]:
        """Return the versions from before these changes, the files that stay alone, and what makes all of them stay."""
        scene, request = self._scene, self._request
        firsts = {
            entry.change.path: entry for entry in reversed(later) if entry.change.kind != CONTINUED
        }
        for entry in later:
            is_lacking = entry.order[:2] in scene.incomplete and not entry.is_setup
            if is_lacking or save_of(entry) in request.staying:
                return {}, [], Obstacle(entry.change.path, INCOMPLETE if is_lacking else ELSEWHERE)
        wanted, alone = {}, []
        new = {path for path, first in firsts.items() if first.change.before is None}
        full = {os.path.dirname(path) for path in new if path not in scene.flags} & new
        for path, first in firsts.items():
            is_part = os.path.dirname(path) in (new if first.change.is_essential else full)
            is_flag = path in new and path in scene.flags and first.change.kind != MOVED_HERE
            if (is_flag and not is_part) or self._is_cache(first) or path in request.news:
                continue
            if not (reason := self._doubt(path, first)):
                wanted[path] = first.change.before
            elif path in scene.essential or any(
                entry.change.is_essential for entry in self.histories[path]
            ):
                return {}, [], Obstacle(path, reason)
            elif first.is_setup or path not in scene.flags:
                alone.append(Obstacle(path, reason))
        is_whole = not any(save_of(entry) in request.interrupted for entry in later)
        obstacle = None if later[0].is_setup else self._left_behind(wanted)
        if obstacle is None and is_whole and not later[0].is_setup:
            began_ns = min(entry.change.step_began_ns for entry in later)
            obstacle = (
                self._unseen(wanted, began_ns) or self._only_save(wanted) or self._no_room(wanted)
            )
        return wanted, alone, obstacle

    def _is_cache(self, first: Entry) -> bool:
        """Return whether a restart's setup has made a file that it may need. A half-written one is of no use."""
        path = first.change.path
        is_made = first.is_setup and first.change.before is None and first.change.kind != MOVED_HERE
        return (
            is_made and path not in self._request.removed and path not in self._scene.half_written
        )

    def _doubt(self, path: str, first: Entry) -> str:
        scene, history = self._scene, self.histories[path]
        now, before = scene.now[path], first.change.before
        if is_same(now, before):
            return ""
        is_half = path in scene.half_written
        if doubt := doubt_about(history, history.index(first), now, is_half=is_half):
            return doubt
        kinds = {stamp.kind for stamp in (now, before) if stamp is not None}
        if SPECIAL in kinds or (DIRECTORY in kinds and len(kinds) > 1):
            return UNSEEN
        return (
            ""
            if before is None or before.kind == DIRECTORY or before in scene.available
            else NOT_HELD
        )

    def _taken(self, wanted: Mapping[str, Stamp | None]) -> list[str]:
        """Return the files whose present version would be at no path any more."""
        staying = set(wanted.values())
        return [
            path
            for path, before in wanted.items()
            if (now := self._after[path]) and now.kind == FILE
            if now not in staying and not is_same(now, before)
        ]

    def _left_behind(self, wanted: Mapping[str, Stamp | None]) -> Obstacle | None:
        """Find a file that would be left in the new directory of a save."""
        parts = [path for path in wanted if path in self._scene.essential]
        for top in (path for path, before in wanted.items() if before is None):
            is_directory = (now := self._scene.now[top]) is not None and now.kind == DIRECTORY
            if is_directory and any(part.startswith(top + os.sep) for part in parts):
                for other in self._scene.neighbours.get(top, ()):
                    is_gone = self._after.get(other.path, True) is None
                    if not (other.path in wanted or other.path in self._logs or is_gone):
                        return Obstacle(other.path, UNSEEN)
        return None

    def _unseen(self, wanted: Mapping[str, Stamp | None], began_ns: int) -> Obstacle | None:
        """Find a file that may belong to the save, or that points to it, and that no hook has seen being written."""
        changed = [path for path in wanted if not is_same(wanted[path], self._after[path])]
        gone = {os.path.basename(path) for path in changed if wanted[path] is None}
        for folder in sorted({os.path.dirname(path) for path in changed}):
            for other in self._scene.neighbours.get(folder, ()):
                is_pointer = other.path not in wanted and not gone.isdisjoint(
                    other.refers_to.split(os.sep)
                )
                is_part = other.is_data and other.path not in self._scene.now
                if (is_part and other.modified_ns >= began_ns) or (
                    is_pointer and self._stays(other.path)
                ):
                    return Obstacle(other.path, UNSEEN)
        return None

    def _stays(self, path: str) -> bool:
        """Return whether no earlier verdict has changed a path."""
        return is_same(self._after.get(path), self._scene.now.get(path))

    def _only_save(self, wanted: Mapping[str, Stamp | None]) -> Obstacle | None:
        """Find a save that has no predecessor. Something that no hook sees may have removed that."""
        scene = self._scene
        back = [path for path, before in wanted.items() if before and before.kind == FILE]
        back = [
            path
            for path in back
            if any(entry.change.is_essential for entry in self.histories[path])
        ]
        followed = set()
        for path in self._taken(wanted):
            if wanted[path] is not None or path not in scene.essential:
                continue
            top = path
            while wanted.get(os.path.dirname(top), True) is None:
                top = os.path.dirname(top)
            folder = os.path.dirname(top)
            is_draft = _DRAFT.search(os.path.basename(top))
            if (
                is_draft
                or top in followed
                or any(other.startswith(folder + os.sep) for other in back)
            ):
                continue
            others = [
                other.path for other in scene.neighbours.get(folder, ()) if other.path not in wanted
            ]
            if not any(
                _series(other) == _series(top) and self._after.get(other, True) for other in others
            ):
                return Obstacle(top, ONLY_SAVE)
            followed.add(top)
        return None

    def _no_room(self, wanted: Mapping[str, Stamp | None]) -> Obstacle | None:
        sizes = {path: now.size for path in self._taken(wanted) if (now := self._after[path])}
        if ROOM_TO_REPEAT * sum(sizes.values()) > self._scene.room_bytes:
            return Obstacle(max(sizes, key=sizes.__getitem__), NO_ROOM)
        return None


def _groups(entries: list[Entry]) -> list[list[Entry]]:
    """Return the changes of saves that are connected by their paths, each group oldest first."""
    leaders: dict[object, object] = {}

    def leader_of(member: object) -> object:
        while (above := leaders.setdefault(member, member)) != member:
            leaders[member] = member = leaders[above]
        return member

    for entry in entries:
        leaders[leader_of(entry.change.path)] = leader_of(save_of(entry))
    groups: dict[object, list[Entry]] = {}
    for entry in sorted(entries, key=lambda entry: entry.order):
        groups.setdefault(leader_of(entry.change.path), []).append(entry)
    return list(groups.values())


def _was_open(history: Sequence[Entry], entry: Entry, at_ns: int) -> bool:
    """Return whether another rank was writing the file at that time, so that no stamp of it can be expected."""
    return any(
        other.segment != entry.segment
        and other.order[:2] == entry.order[:2]
        and other.change.at_ns <= at_ns
        and at_ns <= (other.closed_ns or at_ns)
        for other in history
    )


def _must_be_followed(entry: Entry) -> bool:
    return entry.change.is_essential or entry.change.kind == REMOVED or entry.is_setup


def _is_empty(stamp: Stamp | None) -> bool:
    return stamp is not None and stamp.kind == FILE and not stamp.size


def _series(path: str) -> str:
    return re.sub(r"\d+", "0", os.path.basename(path))
