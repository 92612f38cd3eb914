"""A directory from parts without moments: those of earlier versions, and those committed below level 8. Pure.

They do not say when they were taken. So the names of checkpoint directories must show which ones lack the share of a node.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from posixpath import basename, dirname, split

from msgspec.structs import replace

from distroml.model import KeptFolder
from distroml.model.trees import Tree, name_of
from distroml.runtime.workspace.workdir.detection.names import Numbered, checkpoint_of, numbered
from distroml.runtime.workspace.workdir.detection.saves import shape_of
from distroml.runtime.workspace.workdir.merge import Entries, base_of


def incomplete(folder: KeptFolder, trees: Mapping[str, Tree]) -> list[Numbered]:
    """The checkpoint directories that lack the files of some node, and are newer than all complete ones of their series."""
    base = base_of(folder, trees)
    writers: dict[Numbered, set[str]] = defaultdict(set)
    names: dict[Numbered, set[str]] = defaultdict(set)
    for part in folder.parts:
        for entry in trees[part.tree].entries:
            is_written = not entry.is_directory and entry != base.get(entry.path)
            if is_written and (one := checkpoint_of(entry.path)):
                writers[one].add(part.node)
                names[one].add(entry.path.removeprefix(one.path))

    def is_missing_a_node(one: Numbered) -> bool:
        absent = [part for part in folder.parts if part.node not in writers[one]]
        begun = (numbered(path) for part in absent for path in part.unfinished)
        if any(_up_to(one, begun)):
            return True
        if any(one.path in part.sharded for part in folder.parts):
            return len(writers[one]) < folder.node_count
        return any(
            writers[one] < writers[other] and len(names[one]) < len(names[other])
            for other in _up_to(one, writers)
        )

    found, whole_series = [], set()
    for one in sorted(writers.keys() - map(checkpoint_of, base), reverse=True):
        if one.series not in whole_series and is_missing_a_node(one):
            found.append(one)
        else:
            whole_series.add(one.series)
    return found


def by_rank(paths: Iterable[str], ranks: Collection[int]) -> list[str]:
    """For ``FolderPart.sharded``: the checkpoint directories that begin a series with one file for each of these ranks."""
    numbers: dict[tuple[Numbered, str, int], set[int]] = defaultdict(set)
    directories = set()
    for path in paths:
        if one := checkpoint_of(path):
            directories.add(one)
            name = path.removeprefix(one.path)
            for place, number in enumerate(re.findall(r"\d+", name)):
                numbers[one, shape_of(name), place].add(int(number))
    sharded = {one for (one, _, _), found in numbers.items() if found == set(ranks)}
    return [one.path for one in sorted(sharded) if one == min(_up_to(one, directories))]


def without(entries: Entries, dropped: Iterable[Numbered]) -> tuple[Entries, list[bytes]]:
    """Remove some checkpoint directories. Returns the remaining entries and the contents of any
    newly created blobs.

    A link or file beside them that names one, such as DeepSpeed's ``latest``, is rewritten to name
    the newest that is left.
    """
    gone = set(dropped)
    left = {
        path: entry
        for path, entry in entries.items()
        if gone.isdisjoint((checkpoint_of(path), numbered(path) if entry.is_directory else None))
    }
    contents = []
    for one in gone:
        parent, name = split(one.path)
        before = max(_up_to(one, map(checkpoint_of, left)), default=None)
        blobs = {name_of(f"{name}{end}".encode()): end for end in ("", "\n")}
        for path, entry in list(left.items()):
            if dirname(path) != parent or not (entry.link == name or entry.blob in blobs):
                continue
            if before is None:
                del left[path]
            elif entry.link:
                left[path] = replace(entry, link=basename(before.path))
            else:
                contents.append(text := (basename(before.path) + blobs[entry.blob]).encode())
                left[path] = replace(entry, blob=name_of(text), size_bytes=len(text))
    return left, contents


def without_deleted(entries: Entries, folder: KeptFolder) -> Entries:
    """The entries without checkpoint directories that a script has deleted, where there is a newer one."""
    found = sorted(filter(None, {*map(checkpoint_of, entries)}))
    newest = {one.series: one for one in found}.values()
    deleted = {path for part in folder.parts for path in part.deleted}
    gone = {one for one in found if one.path in deleted and one not in newest}
    return {path: entry for path, entry in entries.items() if checkpoint_of(path) not in gone}


def _up_to(last: Numbered, others: Iterable[Numbered | None]) -> Iterator[Numbered]:
    """Those of the series of ``last`` that are not newer than it."""
    return (one for one in others if one and one.series == last.series and one <= last)
