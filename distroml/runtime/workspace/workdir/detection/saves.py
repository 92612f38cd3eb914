"""Whether a script is in the middle of a save, where neither a step nor a declaration shows it. Pure.

The evidence is how this script has saved before, not what files are called. It only ever chooses between two states that the
directory really had: the present one, and the last one that was kept.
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

QUIET_S = 2.0
"""A save is presumed to be over after a pause of this length."""
SAVE_TIMEOUT_S = 60.0
"""After this long, what speaks against that no longer counts."""
TORN_FILE_TIMEOUT_S = 1800.0
"""A file that looks like half a save is waited for this long. It is longer than a script may hang."""
MAX_PATTERNS, MAX_SHAPES = 4, 32
MANY = 16
SHRUNK = 0.9
STEADY_BYTES = 1024
"""Files from this size on are expected to stay about as large from save to save."""
CACHED_PATHS = 65_536
_DIGITS: Final = re.compile(r"\d+")


class Written(NamedTuple):
    """A file that was written; or a directory that was made, with a slash at the end of its path."""

    path: str
    modified_ns: int = 0
    size_bytes: int = 0


@functools.lru_cache(CACHED_PATHS)
def shape_of(path: str) -> str:
    """A key that is equal for paths that differ only in numbers, such as those of step and rank."""
    return _DIGITS.sub("#", path)


def pattern_of(save: Collection[Written]) -> Pattern:
    """Of several saves into numbered directories, the newest counts."""
    files = [one for one in save if not one.path.endswith("/")]
    counts = Counter((shape_of(one.path), dirname(one.path)) for one in files)
    found: dict[str, int] = {}
    for one in sorted(save, key=lambda one: (one.modified_ns, one.path)):
        shape = shape_of(one.path)
        found.pop(shape, None)
        found[shape] = counts[shape, dirname(one.path)]
    return tuple(found.items())[-MAX_SHAPES:]


def without_batch(pattern: Pattern, ranks: int) -> Pattern:
    """More files of one kind than there are ranks, and nothing else, are separate results that came at the same time."""
    files = [(shape, count) for shape, count in pattern if count]
    if len(files) == 1 and files[0][1] > ranks and "#" not in dirname(files[0][0]):
        return ((files[0][0], 1),)
    return pattern


def are_results(begun: Collection[str], finished: Collection[str]) -> bool:
    """Whether new files that are being written are just the next of many of their kind, as from a pool of processes."""
    counts = Counter(map(shape_of, finished))
    return all(counts[shape_of(path)] >= MANY for path in begun)


def checksum(pattern: Pattern) -> int:
    return zlib.crc32(repr(sorted(pattern)).encode())


def with_pattern(known: Sequence[Pattern], new: Pattern) -> list[Pattern]:
    """The most recent ones, each once."""
    if not any(count for _, count in new):
        return list(known)
    return [*(one for one in known if sorted(one) != sorted(new)), new][-MAX_PATTERNS:]


def awaited(save: Collection[Written], known: Sequence[Pattern], *, in_order: bool = True) -> str:
    """A file that has followed these in an earlier save, and has not yet in this one; empty: none.

    Args:
        in_order: the last file of that save must be the last of this one too.
    """
    lacks = _lacks(save, known, in_order=in_order)
    explained = {shape for pattern, lack in lacks.items() if not lack for shape, _ in pattern}
    open_ended = {shape_of(one.path) for one in save} - explained
    return next((lack for one, lack in lacks.items() if lack and open_ended & dict(one).keys()), "")


def is_repeated(save: Collection[Written], known: Sequence[Pattern]) -> bool:
    """Whether earlier saves had just these files."""
    lacks = _lacks(save, known)
    explained = {shape for pattern, lack in lacks.items() if not lack for shape, _ in pattern}
    return bool(save) and all(shape_of(one.path) in explained for one in save)


def shrunk(save: Collection[Written], before: Mapping[str, Entry]) -> str:
    """A file that is much smaller than its last version. When an exception ends it, torch.save still closes its archive."""
    shapes = {shape_of(one.path) for one in save}
    alike = (one for one in before.values() if one.blob and shape_of(one.path) in shapes)
    smallest: dict[str, int] = {}
    for entry in alike:
        shape = shape_of(entry.path)
        smallest[shape] = min(entry.size_bytes, smallest.get(shape, entry.size_bytes))
    for one in save:
        was = (
            before[one.path].size_bytes
            if one.path in before
            else smallest.get(shape_of(one.path), 0)
        )
        if one.size_bytes == 0 < was or (was >= STEADY_BYTES and one.size_bytes < SHRUNK * was):
            return one.path
    return ""


def unreplaced(deleted: Collection[str], present: Collection[str]) -> str:
    """A deleted file of whose kind none is left: a script may delete its last save before it writes the next."""
    left = {shape_of(path) for path in present} if deleted else set()
    return next((path for path in sorted(deleted) if shape_of(path) not in left), "")


def numbered_directory(save: Collection[Written]) -> str:
    """A new directory that is one of a series, which scripts fill file by file."""
    made = (one.path.rstrip("/") for one in save if one.path.endswith("/"))
    return next((path for path in made if _DIGITS.search(path.rpartition("/")[2])), "")


def continues(save: Collection[Written], presumed: Collection[Written]) -> bool:
    """Whether a save looks like the second half of what was presumed complete: it is in its new directory, or of its type."""
    directory = numbered_directory(presumed)
    types = {splitext(one.path)[1] for one in presumed if not one.path.endswith("/")}
    return any(
        (directory and one.path.startswith(f"{directory}/")) or splitext(one.path)[1] in types
        for one in save
    )


def _lacks(
    save: Collection[Written], known: Sequence[Pattern], *, in_order: bool = True
) -> dict[Pattern, str]:
    """For each known save that has some of these files: the first of its others that is still to come."""
    counts = dict(pattern_of(save))
    times = {shape_of(one.path): one.modified_ns for one in sorted(save, key=lambda one: one[1])}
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
