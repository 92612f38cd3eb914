"""Pure matching of places in a script's code across an edit."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping

MIN_LIKENESS = 0.6
Lines = tuple[tuple[str, str, int], ...]
"""The file, the function and the line of each frame, outermost first. A library's file has no name."""


class Diff:
    """The lines of one file before and after an edit, counted from 1. Their indentation does not matter."""

    def __init__(self, old: bytes, new: bytes) -> None:
        self._old, self._new = ([b"", *map(bytes.strip, text.splitlines())] for text in (old, new))
        blocks = difflib.SequenceMatcher(None, self._old, self._new).get_matching_blocks()
        self.images = {a + at: b + at for a, b, size in blocks for at in range(size)}
        """The new number of each line whose text is unchanged."""
        self._added = sorted({*range(len(self._new))} - {*self.images.values()})
        free: dict[bytes, list[int]] = {}
        for number in self._added:
            free.setdefault(self._new[number], []).append(number)
        for number, text in enumerate(self._old):  # a block that has moved past another
            if number not in self.images and free.get(text):
                self.images[number] = free[text].pop(0)
        self.unchanged = {*self.images.values()}

    def is_same(self, old: int, new: int) -> bool:
        """Return whether ``new`` is the line ``old``, or the new line that is most like it if that was edited."""
        if old in self.images or new in self.unchanged:
            return self.images.get(old) == new
        added = [number for number in self._added if number not in self.unchanged]
        return old < len(self._old) and new in _most_alike(self._old[old], self._new, added, 0)

    def may_come_from(self, new: int, olds: set[int]) -> bool:
        """Return whether a line is unchanged, wholly new, or most like one of ``olds`` among the lines that are gone."""
        if new in self.unchanged or new >= len(self._new):
            return True
        gone = [number for number in range(len(self._old)) if number not in self.images]
        alike = _most_alike(self._new[new], self._old, gone, MIN_LIKENESS)
        return not alike or bool(alike & olds)


def _most_alike(text: bytes, lines: list[bytes], among: list[int], least: float) -> set[int]:
    likeness = {at: difflib.SequenceMatcher(None, text, lines[at]).ratio() for at in among}
    most = max([least, *likeness.values()])
    return {at for at in among if likeness[at] == most}


def is_same_site(saved: Lines, now: Lines, diffs: Mapping[str, Callable[[], Diff]]) -> bool:
    """Return whether the script has come to the place of ``saved``. ``diffs`` has the files that were edited.

    The innermost lines must correspond, and so must all calls whose lines were left alone. Functions may have been renamed,
    added or inlined.
    """
    if not any(name in diffs for name, *_ in (*saved, *now)):
        return saved == now
    saved, now = (tuple(frame for frame in lines if frame[0]) for lines in (saved, now))
    if not (saved and now) or (file := saved[-1][0]) != now[-1][0]:
        return False
    old, new = saved[-1][2], now[-1][2]
    if not (diffs[file]().is_same(old, new) if file in diffs else old == new):
        return False
    for name, _, line in now[:-1]:
        olds = {at for other, _, at in saved if other == name}
        if name in diffs and not diffs[name]().may_come_from(line, olds):
            return False
    files = {name for name, *_ in saved} & {name for name, *_ in now}
    before = [
        (name, diffs[name]().images.get(line) if name in diffs else line)
        for name, _, line in saved
        if name in files
    ]
    return [place for place in before if place[1]] == [
        (name, line)
        for name, _, line in now
        if name in files and (name not in diffs or line in diffs[name]().unchanged)
    ]
