"""Whether a script has finished a save, or is between two of its files. Pure.

Scripts do not announce this. The evidence is the previous save, with the same files in the same
order, and training having continued. In doubt a save is not over: going back to the one before
costs some steps, and resuming from half of one costs the run.
"""

from __future__ import annotations

import stat
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from distroml.runtime.folder.names import (
    Numbered,
    checkpoint_of,
    holds_state,
    is_piece,
    is_state,
    is_temporary,
    numbers_in,
    shape_of,
)
from distroml.trees import Entry

QUIET_S = 2.0
"""If steps are not counted, a save that looks complete is over after this much quiet."""
PATIENCE_S = 60.0
"""After this long it is over even if no step has followed."""
DOUBT_S = 1800.0
"""After this long it is over even if it is unlike the previous one. Longer than the timeout for a
script that hangs mid-save."""
HABIT = 3
"""A pattern seen this many times in a row counts as the script's new way of saving."""
TOGETHER_S = 2.0
SLOW_BYTES_PER_S = 50e6
"""Files belong to one save if the gap between them is at most ``TOGETHER_S`` plus the time to write
the second at this rate."""
SHRUNK = 0.9
STEADY_BYTES = 1024
"""Files from this size on are expected to stay about as large from save to save."""


class Stamp(NamedTuple):
    """What tells one version of a file from another without reading it."""

    inode: int
    size_bytes: int
    modified_ns: int
    mode: int

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.mode)


Stamps = dict[str, Stamp]
"""By path."""


class Save(NamedTuple):
    """The changed files of one group, all of them closed by the script."""

    files: Stamps
    complete: Mapping[str, bool | None]
    """Whether each file is complete according to its format; None if unknown."""
    before: Collection[Entry] = ()
    """The save before: the group as it was kept, or for a new checkpoint directory the last one of its series."""
    checkpoint: Numbered | None = None
    """The directory, if it is new."""
    inherited: bool = False
    """``before`` has the files of all nodes, not only of this one."""


class Since(NamedTuple):
    """What has happened since the last file of a save was written."""

    quiet_s: float = 0.0
    stepped: bool | None = None
    """Whether all ranks of the node have made a step; None: theirs are not counted."""
    followed: bool = False
    """The next checkpoint directory was begun."""
    repeats: int = 0
    """How many saves in a row have looked like this one."""


def is_over(save: Save, since: Since) -> bool:
    """Whether these files are all that the script is going to write this time."""
    quiet = since.quiet_s >= QUIET_S
    if all(map(is_temporary, save.files)):
        return quiet and since.stepped is not False
    if since.repeats >= HABIT or since.quiet_s >= DOUBT_S:
        return True
    if doubt(save):
        if save.checkpoint:  # which may be written in the background, while steps go on
            return quiet and bool(since.stepped or since.followed)
        return bool(since.stepped) or (since.stepped is None and since.quiet_s >= PATIENCE_S)
    if not _is_first(save):
        return True
    waited = since.quiet_s >= PATIENCE_S if save.checkpoint and since.stepped is False else quiet
    return bool(since.stepped) or since.followed or waited


def is_presumed(save: Save, since: Since) -> bool:
    """Whether a save counts as over only because no further file has appeared."""
    if save.checkpoint:
        return not is_over(save, Since(followed=since.followed))
    return not (save.before or since.stepped) and any(
        is_state(path) and is_piece(path) for path in save.files
    )


def continues(kept: Collection[Entry], files: Stamps) -> bool:
    """Whether new files belong to a save that was presumed to be over."""
    if not kept or not {*map(shape_of, files)}.isdisjoint(shape_of(entry.path) for entry in kept):
        return False
    after_ns = min(stamp.modified_ns for stamp in files.values()) - max(
        entry.modified_ns for entry in kept
    )
    return after_ns <= 1e9 * PATIENCE_S


def doubt(save: Save) -> str:
    """The file that is cut short, or yet to be written; empty where the save is like the one before."""
    ordered = sorted(save.before, key=lambda entry: entry.modified_ns)
    by_name = {_name(entry.path): entry for entry in ordered}
    by_shape = {shape_of(_name(entry.path)): entry for entry in ordered}
    former = {}
    for path, stamp in save.files.items():
        if entry := by_name.get(_name(path)) or by_shape.get(shape_of(_name(path))):
            former[path] = entry
        complete = save.complete[path]
        # When an exception ends it, torch.save still closes its archive in good form.
        is_proven = complete and path.endswith(".json")
        if complete is False or (not is_proven and entry and _has_shrunk(entry, stamp)):
            return path
    if save.checkpoint is None:
        return _left_behind(save.files, former, ordered)
    present = _shapes(save.files)
    lacking = _shapes(entry.path for entry in ordered) - present
    return next((shape for shape in lacking if not (save.inherited and shape in present)), "")


def is_by_rank(paths: Iterable[str], ranks: set[int]) -> bool:
    """Whether a checkpoint directory has one file for each of these ranks, so that other ranks will have theirs."""
    found: dict[tuple[str, int], set[int]] = {}
    for name in map(_name, paths):
        for place, number in enumerate(numbers_in(name)):
            found.setdefault((shape_of(name), place), set()).add(number)
    return ranks in found.values()


def _is_first(save: Save) -> bool:
    """Whether more files may follow, and no earlier save says which."""
    if save.checkpoint:
        return not save.before or len(save.files) < len(save.before)
    return not save.before and any(
        is_state(path) and is_piece(path) and holds_state(path.rpartition("/")[0])
        for path in save.files
    )


def _left_behind(files: Stamps, former: Mapping[str, Entry], before: Iterable[Entry]) -> str:
    """A file that accompanied the most recently written one in the previous save, but has not yet
    in this one."""
    last = max(files, key=lambda path: files[path].modified_ns)
    if (then := former.get(last)) is None:
        return ""
    written = {
        shape_of(path): stamp.modified_ns
        for path, stamp in sorted(files.items(), key=lambda one: one[1].modified_ns)
    }
    for entry in before:
        after_s = (entry.modified_ns - then.modified_ns) / 1e9
        if abs(after_s) > TOGETHER_S + entry.size_bytes / SLOW_BYTES_PER_S:
            continue
        shape = shape_of(entry.path)
        if shape == shape_of(last):  # another rank's, where files are rewritten
            behind = then.path == last and entry.path not in files
        elif shape in written:
            behind = after_s > 0 and written[shape] < files[last].modified_ns
        else:
            behind = after_s >= 0
        if behind:
            return entry.path
    # A new file that is older than a rewritten file was the end of the first save, and this is the
    # middle of the second.
    return next((path for path in files if path not in former), "")


def _has_shrunk(before: Entry, now: Stamp) -> bool:
    if before.size_bytes < STEADY_BYTES or not is_state(before.path):
        return now.size_bytes == 0 < before.size_bytes
    return now.size_bytes < SHRUNK * before.size_bytes


def _name(path: str) -> str:
    """A name that is the same for corresponding files in all directories of a series."""
    checkpoint = checkpoint_of(path)
    return path.removeprefix(checkpoint.path) if checkpoint else path


def _shapes(paths: Iterable[str]) -> Counter[str]:
    return Counter(shape_of(_name(path)) for path in paths)
