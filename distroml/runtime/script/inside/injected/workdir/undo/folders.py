"""Merges the dated or numbered folders and logs that a restart has made into those of the first start."""

from __future__ import annotations

import contextlib
import os
import re

from . import segments
from .segments import SETUP

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from .rollback import Entry

    Renames = Collection[tuple[str, str]]
    """Pairs of names or parts of names: one in the restarted script, and the one in the lost process."""

MIN_PART = 3
"""The length from which a string may be a part of a name. Shorter ones must be the whole name."""


def renames_between(own: str, lost: str) -> set[tuple[str, str]]:
    """Return the names in which two paths differ."""
    pairs = zip(
        reversed(own.rstrip(os.sep).split(os.sep)), reversed(lost.rstrip(os.sep).split(os.sep))
    )
    return {(new, old) for new, old in pairs if new != old and new and old}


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


def moves(entries: list[Entry], renames: Renames, generation: int) -> dict[str, str]:
    """Return each path that a restart's setup has made and that stands for another one, with that one."""
    made = {
        entry.change.path: entry.segment.generation
        for entry in reversed(entries)
        if entry.change.kind == segments.MADE and entry.segment.interval == SETUP
    }
    found: dict[str, str] = {}
    for path in sorted(made, key=len):
        parent, name = os.path.split(path)
        names = [
            name.replace(new, old)
            for new, old in sorted(renames, key=lambda pair: -len(pair[0]))
            if new == name or (len(new) >= MIN_PART and new in name)
        ]
        if made[path] < generation:  # a start that did not come to its snapshot
            names += [old for _, old in sorted(renames) if _shape(old) == _shape(name)]
        others = (os.path.join(found.get(parent, parent), other) for other in names)
        is_folder = os.path.isdir(path)
        for other in others:
            if (
                other != path
                and other not in found
                and os.path.exists(other)
                and os.path.isdir(other) == is_folder
            ):
                found[path] = other
                break
        else:
            if parent in found:
                found[path] = os.path.join(found[parent], name)
    return found


def merge(moved: dict[str, str], removed: Collection[str]) -> None:
    """Remove the new paths of ``moves``. A file moves over if the first start has none, and has not ``removed`` it."""
    for new in sorted(moved, key=len, reverse=True):
        old = moved[new]
        with contextlib.suppress(OSError):  # a folder stays if it has files of unknown origin
            if os.path.isdir(new) and not os.path.islink(new):
                os.makedirs(old, exist_ok=True)
                os.rmdir(new)
            elif os.path.lexists(old) or old in removed:
                os.unlink(new)
            elif os.path.lexists(new):
                os.makedirs(os.path.dirname(old), exist_ok=True)
                os.rename(new, old)


def _shape(path: str) -> str:
    """Return a path without its numbers, and without the host in the name of a TensorBoard file."""
    return re.sub(r"\d+", "0", re.sub(r"(?<=tfevents\.)[^/]*$", "", path))
