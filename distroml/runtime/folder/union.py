"""One directory from the parts that the nodes of a run have committed. Pure, so every node gets the
same result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from posixpath import basename, dirname, split

from msgspec.structs import replace

from distroml.model import KeptFolder
from distroml.runtime.folder.names import Numbered, checkpoint_of, is_log, numbered
from distroml.trees import Entry, Tree, name_of, tree_of

Entries = dict[str, Entry]
"""By path."""


def by_path(tree: Tree) -> Entries:
    return {entry.path: entry for entry in tree.entries}


def parents_of(path: str) -> Iterator[str]:
    """The directories that a path is in, the innermost first."""
    while path := path.rpartition("/")[0]:
        yield path


def union(folder: KeptFolder, trees: Mapping[str, Tree]) -> Tree:
    """The base with what each node has changed in it; ``trees`` has those of ``folder.trees``.

    If several nodes wrote a file, the newest version wins; for a log, the lowest rank's. A write
    wins over a deletion.
    """
    base = _base(folder, trees)
    untouched, written = set(base), Entries()
    for part in folder.parts:
        entries = by_path(trees[part.tree])
        untouched &= entries.keys()
        for path, entry in entries.items():
            rival = written.get(path)
            wins = rival is None or (entry.modified_ns > rival.modified_ns and not is_log(path))
            if wins and entry != base.get(path):
                written[path] = entry
    return tree_of(without_clashes({path: base[path] for path in untouched} | written).values())


def without_clashes(entries: Entries) -> Entries:
    """Where one path is both a file and a directory, the directory stays."""
    directories = {parent for path in entries for parent in parents_of(path)}
    return {path: entry for path, entry in entries.items() if path not in directories}


def incomplete(folder: KeptFolder, trees: Mapping[str, Tree]) -> list[Numbered]:
    """The checkpoint directories that lack the files of some node, and are newer than all whole ones of their series."""
    base = _base(folder, trees)
    writers: dict[Numbered, set[str]] = defaultdict(set)
    names: dict[Numbered, set[str]] = defaultdict(set)
    for part in folder.parts:
        for entry in trees[part.tree].entries:
            if entry != base.get(entry.path) and (one := checkpoint_of(entry.path)):
                writers[one].add(part.node)
                names[one].add(entry.path.removeprefix(one.path))

    def lacks_a_node(one: Numbered) -> bool:
        absent = [part for part in folder.parts if part.node not in writers[one]]
        begun = (numbered(path) for part in absent for path in part.unfinished)
        if any(up_to(one, begun)):
            return True
        if any(one.path in part.sharded for part in folder.parts):
            return len(writers[one]) < folder.node_count
        return any(
            writers[one] < writers[other] and len(names[one]) < len(names[other])
            for other in up_to(one, writers)
        )

    found, whole_series = [], set()
    for one in sorted(writers.keys() - map(checkpoint_of, base), reverse=True):
        if one.series not in whole_series and lacks_a_node(one):
            found.append(one)
        else:
            whole_series.add(one.series)
    return found


def without(entries: Entries, dropped: Iterable[Numbered]) -> tuple[Entries, list[bytes]]:
    """Remove some checkpoint directories. Returns the remaining entries and the contents of any
    newly created blobs.

    A link or file beside them that names one, such as DeepSpeed's ``latest``, is rewritten to name
    the newest that is left.
    """
    gone = set(dropped)
    left = {path: entry for path, entry in entries.items() if checkpoint_of(path) not in gone}
    contents = []
    for one in gone:
        parent, name = split(one.path)
        before = max(up_to(one, map(checkpoint_of, left)), default=None)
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


def up_to(last: Numbered, others: Iterable[Numbered | None]) -> Iterator[Numbered]:
    """Those of the series of ``last`` that are not newer than it."""
    return (one for one in others if one and one.series == last.series and one <= last)


def _base(folder: KeptFolder, trees: Mapping[str, Tree]) -> Entries:
    return by_path(trees[folder.base]) if folder.base else {}
