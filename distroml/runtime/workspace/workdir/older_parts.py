"""Rebuilds a directory from node commits (parts) that predate directory snapshots and cluster level 8.

Such parts do not record when they were taken, so the names of checkpoint directories must reveal which ones are missing
a node's files.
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
    """Return the checkpoint directories that miss a node's files and are newer than their series' complete ones."""
    base = base_of(folder, trees)
    writers: dict[Numbered, set[str]] = defaultdict(set)
    names: dict[Numbered, set[str]] = defaultdict(set)
    for part in folder.parts:
        for entry in trees[part.tree].entries:
            is_written = not entry.is_directory and entry != base.get(entry.path)
            if is_written and (save := checkpoint_of(entry.path)):
                writers[save].add(part.node)
                names[save].add(entry.path.removeprefix(save.path))

    def is_missing_a_node(save: Numbered) -> bool:
        absent = [part for part in folder.parts if part.node not in writers[save]]
        begun = (numbered(path) for part in absent for path in part.unfinished)
        if any(_up_to(save, begun)):
            return True
        if any(save.path in part.sharded for part in folder.parts):
            return len(writers[save]) < folder.node_count
        return any(
            writers[save] < writers[other] and len(names[save]) < len(names[other])
            for other in _up_to(save, writers)
        )

    partial_saves, whole_series = [], set()
    for save in sorted(writers.keys() - map(checkpoint_of, base), reverse=True):
        if save.series not in whole_series and is_missing_a_node(save):
            partial_saves.append(save)
        else:
            whole_series.add(save.series)
    return partial_saves


def by_rank(paths: Iterable[str], ranks: Collection[int]) -> list[str]:
    """Return the checkpoint directories that start a series and have one file per rank (``FolderPart.sharded``)."""
    numbers: dict[tuple[Numbered, str, int], set[int]] = defaultdict(set)
    directories = set()
    for path in paths:
        if save := checkpoint_of(path):
            directories.add(save)
            name = path.removeprefix(save.path)
            for place, number in enumerate(re.findall(r"\d+", name)):
                numbers[save, shape_of(name), place].add(int(number))
    sharded = {save for (save, _, _), found in numbers.items() if found == set(ranks)}
    return [save.path for save in sorted(sharded) if save == min(_up_to(save, directories))]


def without(entries: Entries, dropped: Iterable[Numbered]) -> tuple[Entries, list[bytes]]:
    """Remove the ``dropped`` checkpoint directories; return the remaining entries and any new blobs' contents.

    A sibling symlink or file that names a dropped directory, such as DeepSpeed's ``latest``, is rewritten to name the
    newest earlier one, or removed if there is none.
    """
    gone = set(dropped)
    left = {
        path: entry
        for path, entry in entries.items()
        if gone.isdisjoint((checkpoint_of(path), numbered(path) if entry.is_directory else None))
    }
    contents = []
    for save in gone:
        parent, name = split(save.path)
        before = max(_up_to(save, map(checkpoint_of, left)), default=None)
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
    """Return ``entries`` without the checkpoint directories that a script deleted, except each series' newest."""
    saves = sorted(filter(None, {*map(checkpoint_of, entries)}))
    newest = {save.series: save for save in saves}.values()
    deleted = {path for part in folder.parts for path in part.deleted}
    gone = {save for save in saves if save.path in deleted and save not in newest}
    return {path: entry for path, entry in entries.items() if checkpoint_of(path) not in gone}


def _up_to(last: Numbered, others: Iterable[Numbered | None]) -> Iterator[Numbered]:
    """Yield the directories in ``others`` that are in the series of ``last`` and not newer than it."""
    return (save for save in others if save and save.series == last.series and save <= last)
