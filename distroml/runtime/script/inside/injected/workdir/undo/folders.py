"""Merges the dated or numbered folders and logs that a restart has made into those of the first start."""

from __future__ import annotations

import contextlib
import os
import re

from ..set_aside import is_within
from . import versions
from .segments import WRITTEN

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from .aside import Aside
    from .segments import Entry

    Renames = Collection[tuple[str, str]]
    """Pairs of a string or the end of a path in the restarted script, and the name that the lost process had in its place."""

MIN_PART = 3
"""The length from which a string may be a part of a name. Shorter ones must be the whole name."""
_TIME = re.compile(
    r"(19|20)\d\d([-_.]?)[01]\d\2[0-3]\d([-_T]?\d{4,6}(?!\d))?|[0-2]\d([-_:.])[0-5]\d\4[0-5]\d"
    r"|[A-Z][a-z]{2}[0-3]\d(?=_)|(?<!\d)[12]\d{9}(?!\d)|(?<=tfevents\.)[^/]*$"
)
"""A date, a time of day, TensorBoard's forms of those, or a Unix time."""


def undated(path: str) -> str:
    """Return a path without the dates and times in it."""
    return _TIME.sub("#", path)


def made_by_setups(entries: Iterable[Entry]) -> dict[str, int]:
    """Return the paths at which there was nothing before a setup wrote them, each with its generation."""
    made, known = {}, set()
    for entry in entries:
        change = entry.change
        is_new = change.kind == WRITTEN and change.before is None
        if entry.is_setup and is_new and (change.path in made or change.path not in known):
            made[change.path] = entry.segment.generation
        known.add(change.path)
    return made


def renames_between(own: str, lost: str) -> set[tuple[str, str]]:
    """Return the names in which two paths differ, each new one with the folders above it."""
    new, old = (
        [name for name in os.path.normpath(path).split(os.sep) if name != os.pardir]
        for path in (own, lost)
    )
    return {
        (os.sep.join(new[: len(new) - back + 1]), old[-back])
        for back in range(1, min(len(new), len(old)) + 1)
        if new[-back] != old[-back] and {new[-back], old[-back]}.isdisjoint(("", os.curdir))
    }


def paired(own: Iterable[str], lost: Iterable[str]) -> list[tuple[str, str]]:
    """Pair the new logs of a restarted script with the lost process's, if their paths differ only in numbers or folders."""
    unpaired, free, pairs = list(own), list(lost), []
    for key in (_shape, lambda path: _shape(os.path.basename(path))):
        for path in list(unpaired):
            if same := [other for other in free if key(other) == key(path)]:
                pairs.append((path, same[0]))
                unpaired.remove(path)
                free.remove(same[0])
    return pairs


def moves(
    entries: list[Entry], renames: Renames, generation: int, named: Collection[str]
) -> dict[str, str]:
    """Return each path that a restart's setup has made and that stands for another one, with that one.

    Args:
        named: the paths on the script's command line. The user has chosen those, so they stand for no other.
    """
    made = {
        path: number
        for path, number in made_by_setups(entries).items()
        if not any(is_within(chosen, path) for chosen in named)
    }
    found: dict[str, str] = {}
    renames = sorted(renames, key=lambda pair: (-len(pair[0]), pair))
    for path in sorted(made, key=len):
        if other := _counterpart(path, renames, found, made):
            found[path] = other
    # A start that did not come to its snapshot has no variables, but its paths look like this start's.
    shapes = {_shape(new): old for new, old in found.items()}
    dated = {undated(path): path for path in made if made[path] == generation}
    for path in sorted(made, key=len):
        if made[path] < generation and path not in found:
            other = _counterpart(path, (), found, made)
            if not os.path.lexists(other):
                other = shapes.get(_shape(path)) or dated.get(undated(path), other)
            if other not in ("", path):
                found[path] = other
    return found


def _counterpart(path: str, renames: Renames, found: dict[str, str], made: Collection[str]) -> str:
    """Return the first start's path for a new one, or "". ``found`` has the answers for its folders, and the first rename wins."""
    parent, name = os.path.split(path)
    folder = found.get(parent, parent)
    same = os.path.join(folder, name) if parent in found else ""
    if os.path.lexists(same):
        return same
    for new, old in renames:
        if path == new or path.endswith(os.sep + new):
            other = os.path.join(folder, old)
        elif len(new) >= MIN_PART and new in name:
            other = os.path.join(folder, name.replace(new, old))
            other = "" if other in made else other
        else:
            continue
        is_alike = os.path.exists(other) and os.path.isdir(other) == os.path.isdir(path)
        if is_alike and other != path and other not in found:
            return other
    return same


def merge(
    moved: dict[str, str],
    removed: Collection[str],
    is_own: Callable[[str], bool],
    aside: Aside,
    outdated: Collection[str] = (),
) -> None:
    """Remove the new paths of ``moves``, apart from files that are not provably the setup's own.

    A file moves over if the first start has none, and has not ``removed`` it. Otherwise it is set aside, unless the
    first start's is ``outdated``.
    """
    for new in sorted(moved, key=len, reverse=True):
        old = moved[new]
        with contextlib.suppress(OSError):  # a folder stays if it has files of unknown origin
            if os.path.isdir(new) and not os.path.islink(new):
                os.makedirs(old, exist_ok=True)
                os.rmdir(new)
            elif not (os.path.lexists(new) and is_own(new)):
                continue
            elif old in outdated and not versions.is_contained(new, old):
                aside.keep(old, old)
                os.replace(new, old)
            elif os.path.lexists(old) or old in removed:
                if not versions.is_contained(new, old):
                    aside.keep(new, new)
                os.unlink(new)
            else:
                os.makedirs(os.path.dirname(old), exist_ok=True)
                os.rename(new, old)


def _shape(path: str) -> str:
    """Return a path without its numbers, and without the host in the name of a TensorBoard file."""
    return re.sub(r"\d+", "0", re.sub(r"(?<=tfevents\.)[^/]*$", "", path))
