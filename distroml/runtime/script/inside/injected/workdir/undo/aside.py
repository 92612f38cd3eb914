"""Keeps what a recovery takes away, until the run has written the same bytes again."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil

from .. import set_aside
from ..save_files import SET_ASIDE
from . import versions
from .segments import PREFIX
from .versions import ROOM_FACTOR

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from .segments import Run

MAX_NAMED = 8
"""How many files a message names."""
MAX_COMPARED_LOG_BYTES = 64 * 2**20
_LIST = "taken"


class Aside:
    """The files that the recoveries of one run have taken away, as one node knows them.

    Args:
        folder: the real path of the working directory.
        is_external: that is the user's own. Otherwise its files go where the job's other displaced files are.
    """

    def __init__(self, run: Run, folder: str, generation: int, *, is_external: bool) -> None:
        self._run, self.folder, self._is_external = run, folder, is_external
        self.generation = generation
        self._taken: dict[str, set[tuple[str, int]]] = {}
        """The copies of each path, each with the offset at which it began."""
        self._untold: dict[str, list[str]] = {}
        self.adopt(self.listed())

    def listed(self) -> set[tuple[str, str, int]]:
        """Return the path, the copy and the offset of all that this node has set aside."""
        return {tuple(row) for row in self._run.listed(_LIST) if os.path.lexists(row[1])}

    def adopt(self, rows: Iterable[tuple[str, str, int]]) -> None:
        for path, kept, offset in rows:
            self._taken.setdefault(path, set()).add((kept, offset))

    def place_for(self, path: str, removed: str = "") -> str:
        """Return the directory for hard links to ``path``, outside of the tree ``removed``.

        Raises:
            OSError: none is writable.
        """
        if set_aside.is_within(path, self.folder) and not self._is_external:
            return self._run.own
        while not os.path.isdir(os.path.dirname(path)):
            path = os.path.dirname(path)
        for place in set_aside.places(path, self.folder, removed):
            if self._is_external or place != self.folder:
                return place
        raise PermissionError(0, f"no directory for {SET_ASIDE} is writable", path)

    def name_for(self, path: str, kind: str, place: str = "") -> tuple[str, str]:
        """Return the directory for one kind of what is set aside, and the name of ``path`` in it."""
        place = place or self.place_for(path)
        run_id = self._run.name[len(PREFIX) :]
        top = os.path.join(place, SET_ASIDE, run_id, kind)
        if place == self._run.own:
            name = f"{kind.partition('-')[0]}-{self._run.node}"
            parts = "set-aside", str(self.generation), name
            top, place = os.path.join(self._run.directory, *parts), self.folder
        return top, top + (path[len(place) :] if set_aside.is_within(path, place) else path)

    def reserve(self, path: str, offset: int = 0, place: str = "") -> str:
        """Return a free name for a version of ``path``, or for its end from ``offset`` on, and list it."""
        top, name = self.name_for(path, f"undone-{self.generation}", place)
        name += f".from-{offset}" * bool(offset)
        known = {kept for kept, _ in self._taken.get(path, ())}
        names = itertools.chain([name], (f"{name}.{number}" for number in itertools.count(1)))
        kept = next(free for free in names if free not in known and not os.path.lexists(free))
        self._run.add(_LIST, [row := (path, kept, offset)])
        self.adopt([row])
        self._untold.setdefault(top, []).append(kept)
        return kept

    def has_room_apart(self, device: int, size_bytes: int) -> bool:
        """Return whether the user's working directory is not on ``device``, and can easily take so many bytes."""
        is_apart = self._is_external and os.stat(self.folder).st_dev != device
        return is_apart and shutil.disk_usage(self.folder).free >= ROOM_FACTOR * size_bytes

    def copies_of(self, path: str) -> list[str]:
        return [
            kept
            for kept, offset in self._taken.get(path, ())
            if not offset and os.path.lexists(kept)
        ]

    def keep(self, source: str, path: str, place: str = "") -> None:
        """Keep the file ``source`` as a version of ``path``, unless that version is kept already."""
        stamp = versions.stamp_of(source)
        others = self.copies_of(path)
        if (
            stamp
            and stamp.size
            and not any(versions.is_same(versions.stamp_of(kept), stamp) for kept in others)
        ):
            versions.keep(source, self.reserve(path, place=place), max_bytes=stamp.size)

    def keep_end(self, path: str, start: int, end: int) -> None:
        """Copy these bytes of a log, unless another rank has cut them off meanwhile."""
        if end <= start:
            return
        kept = self.reserve(path, start)
        os.makedirs(os.path.dirname(kept), exist_ok=True)
        partial = versions.scratch_beside(kept)
        try:
            with open(path, "rb") as source, open(partial, "wb") as target:
                source.seek(start)
                shutil.copyfileobj(source, target)
            if os.path.getsize(partial) >= end - start:
                os.replace(partial, kept)
        finally:
            _remove(partial)

    def drop_repeated(self, path: str, *, is_final: bool = False) -> None:
        """Drop the copies of ``path`` whose bytes it has again. At the run's end, the lines of a log may be in any order."""
        for kept, offset in list(self._taken.get(path, ())):
            if versions.is_contained(kept, path, offset) or (
                is_final and _has_lines_of(kept, path)
            ):
                self._taken[path].discard((kept, offset))
                _remove(kept)

    def drop_all_repeated(self) -> None:
        for path in list(self._taken):
            self.drop_repeated(path, is_final=True)

    def drop_untold(self, paths: Iterable[str]) -> None:
        """Drop the copies of these paths that have been set aside since the last ``news``."""
        untold = {kept for copies in self._untold.values() for kept in copies}
        for path in paths:
            for kept in untold.intersection(kept for kept, _ in self._taken.get(path, ())):
                _remove(kept)

    def give_way_to(self, path: str) -> bool:
        """Drop the copies of a file that has no room to be written again, and return whether there were any."""
        copies = self.copies_of(path)
        for kept in copies:
            _remove(kept)
        return bool(copies)

    def news(self) -> list[str]:
        """Return sentences about what has been set aside since the last call."""
        untold, self._untold, sentences = self._untold, {}, []
        for top, copies in untold.items():
            if names := [kept[len(top) + 1 :] for kept in copies if os.path.lexists(kept)]:
                where = top if SET_ASIDE in top else f"the job's {SET_ASIDE}"
                sentences.append(
                    f"the recovery has set aside {listing(names)} in {where}, until the run writes the same bytes again"
                )
        return sentences


def listing(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED:,} more" * (len(names) > MAX_NAMED)
    return ", ".join(names[:MAX_NAMED]) + more


def _has_lines_of(part: str, path: str) -> bool:
    """Return whether a log has every line of the end that was cut off it."""
    with contextlib.suppress(OSError):
        if ".from-" in os.path.basename(part) and os.path.getsize(path) <= MAX_COMPARED_LOG_BYTES:
            with open(part, "rb") as lines, open(path, "rb") as log:
                return not set(lines).difference(log)
    return False


def _remove(kept: str) -> None:
    """Remove a copy, and the directories that this leaves empty, up to the one for all that is set aside."""
    with contextlib.suppress(OSError):
        os.unlink(kept)
    with contextlib.suppress(OSError):
        while os.path.basename(kept) not in (SET_ASIDE, "set-aside"):
            os.rmdir(kept := os.path.dirname(kept))
