"""Heuristics that detect an incomplete save when neither a step boundary nor ``distroml.saved`` can.

They compare against the script's earlier saves rather than relying on well-known file names. They only ever choose
between two states that the directory really had: the current one and the last directory snapshot.
"""

from __future__ import annotations

import functools
import re
import zlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from posixpath import dirname, splitext
from typing import Final, NamedTuple

from distroml.model import Pattern
from distroml.model.trees import Entry
from distroml.runtime.workspace.workdir.detection.names import CACHED_PATHS

QUIET_S = 2.0
"""Length of a pause in writing after which a save is presumed complete."""
SAVE_TIMEOUT_S = 60.0
"""Length of a pause after which a save counts as complete despite evidence to the contrary."""
TORN_FILE_TIMEOUT_S = 1800.0
"""How long to wait for a file that looks like half a save; longer than a script is allowed to hang."""
MAX_PATTERNS, MAX_SHAPES = 4, 32
MANY = 16
SHRUNK = 0.9
STEADY_BYTES = 1024
"""Size from which a file is expected to stay about equally large from save to save."""
_DIGITS: Final = re.compile(r"\d+")


class Written(NamedTuple):
    """A file that a script wrote, or a directory that it created. A directory's path ends with a slash."""

    path: str
    modified_ns: int = 0
    size_bytes: int = 0


@functools.lru_cache(CACHED_PATHS)
def shape_of(path: str) -> str:
    """Return a path's shape: the path with numbers, such as step and rank, replaced by ``#``."""
    return _DIGITS.sub("#", path)


def pattern_of(save: Collection[Written]) -> Pattern:
    """Summarize a save as its paths in write order, with numbers replaced by ``#``, each with a file count.

    If it spans several numbered directories, the counts are those of the newest.
    """
    files = [file for file in save if not file.path.endswith("/")]
    counts = Counter((shape_of(file.path), dirname(file.path)) for file in files)
    shapes: dict[str, int] = {}
    for file in sorted(save, key=lambda file: (file.modified_ns, file.path)):
        shape = shape_of(file.path)
        shapes.pop(shape, None)
        shapes[shape] = counts[shape, dirname(file.path)]
    return tuple(shapes.items())[-MAX_SHAPES:]


def without_batch(pattern: Pattern, ranks: int) -> Pattern:
    """Reduce a save pattern to one file if it is just one series of numbered files, more than there are ranks.

    Such files are independent results that happened to be written together. Files in numbered directories are exempt.
    """
    files = [(shape, count) for shape, count in pattern if count]
    if len(files) == 1 and files[0][1] > ranks and "#" not in dirname(files[0][0]):
        return ((files[0][0], 1),)
    return pattern


def are_results(begun: Collection[str], finished: Collection[str]) -> bool:
    """Return whether every open file in ``begun`` is named like ``MANY`` finished ones, apart from numbers.

    That is typical of a process pool that writes independent results.
    """
    counts = Counter(map(shape_of, finished))
    return all(counts[shape_of(path)] >= MANY for path in begun)


def checksum(pattern: Pattern) -> int:
    return zlib.crc32(repr(sorted(pattern)).encode())


def with_pattern(known: Sequence[Pattern], new: Pattern) -> list[Pattern]:
    """Return the ``MAX_PATTERNS`` most recent distinct patterns after adding ``new``, unless it has no files."""
    if not any(count for _, count in new):
        return list(known)
    return [*(pattern for pattern in known if sorted(pattern) != sorted(new)), new][-MAX_PATTERNS:]


def awaited(save: Collection[Written], known: Sequence[Pattern], *, in_order: bool = True) -> str:
    """Return the path pattern of a file that earlier saves suggest is still to come in ``save``, or "".

    Args:
        known: the patterns of earlier saves.
        in_order: also require that the file which an earlier save wrote last is the newest in ``save``.
    """
    lacks = _lacks(save, known, in_order=in_order)
    explained = {shape for pattern, lack in lacks.items() if not lack for shape, _ in pattern}
    open_ended = {shape_of(file.path) for file in save} - explained
    return next(
        (lack for pattern, lack in lacks.items() if lack and open_ended & dict(pattern).keys()), ""
    )


def is_repeated(save: Collection[Written], known: Sequence[Pattern]) -> bool:
    """Return whether every file in ``save`` belongs to a known pattern that ``save`` has completed."""
    lacks = _lacks(save, known)
    explained = {shape for pattern, lack in lacks.items() if not lack for shape, _ in pattern}
    return bool(save) and all(shape_of(file.path) in explained for file in save)


def shrunk(save: Collection[Written], before: Mapping[str, Entry]) -> str:
    """Return a file in ``save`` that is much smaller than its previous version, or "".

    The format does not reveal this, because ``torch.save`` closes its archive even after an exception.
    """
    shapes = {shape_of(file.path) for file in save}
    similar = (entry for entry in before.values() if entry.blob and shape_of(entry.path) in shapes)
    smallest: dict[str, int] = {}
    for entry in similar:
        shape = shape_of(entry.path)
        smallest[shape] = min(entry.size_bytes, smallest.get(shape, entry.size_bytes))
    for file in save:
        old_bytes = (
            before[file.path].size_bytes
            if file.path in before
            else smallest.get(shape_of(file.path), 0)
        )
        if file.size_bytes == 0 < old_bytes or (
            old_bytes >= STEADY_BYTES and file.size_bytes < SHRUNK * old_bytes
        ):
            return file.path
    return ""


def unreplaced(deleted: Collection[str], present: Collection[str]) -> str:
    """Return a deleted path that matches no ``present`` path even when numbers are ignored, or "".

    A script may delete its last save before it writes the next one.
    """
    left = {shape_of(path) for path in present} if deleted else set()
    return next((path for path in sorted(deleted) if shape_of(path) not in left), "")


def numbered_directory(save: Collection[Written]) -> str:
    """Return a directory created by ``save`` that has a number in its name, or ""."""
    made = (file.path.rstrip("/") for file in save if file.path.endswith("/"))
    return next((path for path in made if _DIGITS.search(path.rpartition("/")[2])), "")


def continues(save: Collection[Written], presumed: Collection[Written]) -> bool:
    """Return whether ``save`` looks like the rest of ``presumed``, an earlier save that was presumed complete.

    It does if it writes into the numbered directory that ``presumed`` created, or shares a file extension with it.
    """
    directory = numbered_directory(presumed)
    types = {splitext(file.path)[1] for file in presumed if not file.path.endswith("/")}
    return any(
        (directory and file.path.startswith(f"{directory}/")) or splitext(file.path)[1] in types
        for file in save
    )


def _lacks(
    save: Collection[Written], known: Sequence[Pattern], *, in_order: bool = True
) -> dict[Pattern, str]:
    """Map each ``known`` save pattern that overlaps ``save`` to its first path that is still to come, or ""."""
    counts = dict(pattern_of(save))
    times = {
        shape_of(file.path): file.modified_ns for file in sorted(save, key=lambda file: file[1])
    }
    lacks = {}
    for pattern in known:
        begun = next((at for at, (shape, _) in enumerate(pattern) if shape in counts), None)
        if begun is None:
            continue
        rest, (last, _) = pattern[begun:], pattern[-1]
        missing = [shape for shape, count in rest if counts.get(shape, 0) < count]
        is_behind = in_order and times.get(last, 0) < max(times.get(shape, 0) for shape, _ in rest)
        lacks[pattern] = missing[0] if missing else last if is_behind else ""
    return lacks
