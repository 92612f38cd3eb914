"""Merges the files that each node of a run has committed (its *part*) into one directory, deterministically."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from posixpath import dirname

from msgspec.structs import replace

from distroml.model import FolderPart, KeptFolder
from distroml.model.trees import SET_ASIDE, Entry, Tree, parents_of, tree_of
from distroml.runtime.workspace.workdir import agreement
from distroml.runtime.workspace.workdir.agreement import Choice
from distroml.runtime.workspace.workdir.detection import shards
from distroml.runtime.workspace.workdir.detection.names import checkpoint_of, is_log
from distroml.runtime.workspace.workdir.detection.saves import shape_of

Entries = dict[str, Entry]
"""Tree entries by path."""
_Chosen = Sequence[tuple[FolderPart, str]]
"""Each node's committed part, paired with the name of the tree chosen from it."""
LAST_SAVE = "last-save/all"
"""The prefix, in place of ``generation/node``, of files that a failed job's exports have displaced."""


def by_path(tree: Tree) -> Entries:
    return {entry.path: entry for entry in tree.entries}


def base_of(folder: KeptFolder, trees: Mapping[str, Tree]) -> Entries:
    return by_path(trees[folder.base]) if folder.base else {}


def has_moments(folder: KeptFolder) -> bool:
    return bool(folder.parts) and all(part.moments for part in folder.parts)


def as_listed(
    folder: KeptFolder,
    trees: Mapping[str, Tree],
    *,
    has_ended: bool = False,
    has_failed: bool = False,
) -> Tree:
    """Return a job's files as users see them: the newest directory snapshot that all nodes agree on.

    Displaced files appear under ``SET_ASIDE``.

    Args:
        trees: the contents of ``folder.trees``, by name.
        has_ended: whether the job has finished. Nodes can then agree on nothing newer, so newer files count as
            displaced.
        has_failed: whether the job has failed. No script will then rewrite its exports, so they appear at their own
            paths.
    """
    if has_moments(folder):
        entries = union_at(folder, trees, agreement.agreed(agreement.histories_of(folder)))
    else:
        entries = newest_union(folder, trees)
    aside = displaced_entries(folder, trees, entries) if has_ended else {}
    for record in folder.set_aside:
        aside |= by_path(trees[record.tree])
    if has_failed:
        exports = _exports(folder, trees, entries)
        for path in exports.keys() & entries.keys():
            aside[f"{LAST_SAVE}/{path}"] = entries[path]
        entries |= exports
    entries |= {
        f"{SET_ASIDE}/{path}": replace(entry, path=f"{SET_ASIDE}/{path}")
        for path, entry in aside.items()
    }
    return tree_of(entry for entry in without_clashes(entries).values() if not entry.is_directory)


def _exports(folder: KeptFolder, trees: Mapping[str, Tree], saved: Entries) -> Entries:
    """Return the finished files that scripts wrote after ``saved``, the last snapshot that all nodes share."""
    candidates = [
        replace(entry, path=entry.path.split("/", 2)[-1])
        for record in folder.set_aside
        if record.is_export
        for entry in trees[record.tree].entries
    ]
    # The job may have ended before the other nodes could confirm one node's newest snapshot.
    newest = newest_union(folder, trees).values()
    candidates += [
        entry
        for entry in newest
        if entry != saved.get(entry.path) and checkpoint_of(entry.path) is None
    ]
    latest = {
        entry.path: entry for entry in sorted(candidates, key=lambda entry: entry.modified_ns)
    }
    # A later save supersedes the files that differ from its own only in numbers: the script may have pruned them.
    saved_ns = {
        shape_of(entry.path): entry.modified_ns
        for entry in sorted(saved.values(), key=lambda entry: entry.modified_ns)
    }
    return {
        entry.path: entry
        for entry in missing_from(latest.values(), saved)
        if entry.modified_ns >= saved_ns.get(shape_of(entry.path), 0)
    }


def union_at(folder: KeptFolder, trees: Mapping[str, Tree], choice: Choice | None) -> Entries:
    chosen = zip(folder.parts, choice or (), strict=False)
    return _merged(folder, trees, [(part, part.moments[at].tree) for part, at in chosen])


def newest_union(folder: KeptFolder, trees: Mapping[str, Tree]) -> Entries:
    """Merge the newest files of each node, even if they do not form a consistent snapshot."""
    return _merged(folder, trees, _newest(folder))


def displaced_entries(folder: KeptFolder, trees: Mapping[str, Tree], chosen: Entries) -> Entries:
    """Return the files that nodes wrote and ``chosen`` omits, keyed by their paths as displaced files."""
    displaced = Entries()
    for part, _, written in _changes(folder, trees, _newest(folder)):
        displaced |= set_aside(missing_from(written.values(), chosen), folder.since, part.node)
    return displaced


def missing_from(entries: Iterable[Entry], chosen: Entries) -> list[Entry]:
    """Return the files and symlinks in ``entries`` that are absent from ``chosen`` or differ there."""
    return [
        entry
        for entry in entries
        if not entry.is_directory
        and not (
            (kept := chosen.get(entry.path)) and (kept.blob, kept.link) == (entry.blob, entry.link)
        )
    ]


def set_aside(entries: Iterable[Entry], generation: int, node: str) -> Entries:
    moved = (replace(entry, path=f"{generation}/{node}/{entry.path}") for entry in entries)
    return {entry.path: entry for entry in moved}


def without_clashes(entries: Entries) -> Entries:
    """Return ``entries`` without the files whose path is also a parent directory of another entry."""
    parents = {parent for path in entries for parent in parents_of(path)}
    return {
        path: entry for path, entry in entries.items() if entry.is_directory or path not in parents
    }


def _newest(folder: KeptFolder) -> _Chosen:
    return [(part, part.tree) for part in folder.parts]


def _changes(
    folder: KeptFolder, trees: Mapping[str, Tree], chosen: _Chosen
) -> Iterator[tuple[FolderPart, set[str], Entries]]:
    """Yield each node's part with the paths that the node deleted and the entries it wrote since ``folder.base``."""
    base = base_of(folder, trees)
    first = next((by_path(trees[name]) for part, name in chosen if part.node_rank == 0), None)
    for part, name in chosen:
        entries = by_path(trees[name])
        deleted = base.keys() - entries.keys()
        written = {path: entry for path, entry in entries.items() if entry != base.get(path)}
        if part.copies_shards:
            deleted -= {
                path for path in deleted if shards.is_shard(path) and dirname(path) in entries
            }
            written = written if first is None else shards.without_dropped(written, first)
        yield part, deleted, written


def _merged(folder: KeptFolder, trees: Mapping[str, Tree], chosen: _Chosen) -> Entries:
    """Return the files that all nodes started from, with each node's changes applied.

    If several nodes wrote a file, the newest version wins; for a log, the lowest rank's. A write
    wins over a deletion.
    """
    base, logs = base_of(folder, trees), {path for part in folder.parts for path in part.logs}
    untouched, written = set(base), Entries()
    for _, deleted, own in _changes(folder, trees, chosen):
        untouched -= deleted
        written |= {
            path: entry for path, entry in own.items() if _wins(entry, written.get(path), logs)
        }
    # A changed time alone must not revive a deleted directory: files that are not backed up also change it.
    for path in (base.keys() - untouched) & written.keys():
        if written[path].is_directory:
            del written[path]
    return without_clashes({path: base[path] for path in untouched} | written)


def _wins(entry: Entry, rival: Entry | None, logs: Collection[str]) -> bool:
    if rival is None:
        return True
    is_appended_to = not entry.is_directory and (entry.path in logs or is_log(entry.path))
    return entry.modified_ns > rival.modified_ns and not is_appended_to
