"""Removes the outputs that a start has made before it ended without training. What may be a download or a cache stays."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from contextlib import suppress

from distroml.runtime.script.inside.injected.workdir.set_aside import is_within
from distroml.runtime.script.inside.injected.workdir.undo import folders
from distroml.runtime.script.inside.injected.workdir.undo.recording.changes import tree_of
from distroml.runtime.script.inside.injected.workdir.undo.rollback import Rollback
from distroml.runtime.script.inside.injected.workdir.undo.versions import DIRECTORY

MAX_CHEAP_BYTES = 2**20
"""The size up to which a new folder is not worth keeping for the next start."""


def remove(undo: Rollback, logs: Collection[str]) -> None:
    """Remove what ``outputs_among`` selects of the new paths in an undo log."""
    undo.look()
    sizes, directories = {}, set()
    for path in folders.made_by_setups(undo.entries):
        if (now := undo.scene.now[path]) and not undo.doubt_about(path):
            sizes[path] = now.size
            directories |= {path} if now.kind == DIRECTORY else set()
    contents = {top: [top + inner for inner in tree_of(top)] for top in directories}
    for path in sorted(outputs_among(sizes, contents, logs), reverse=True):
        with suppress(OSError):
            (os.rmdir if path in contents else os.unlink)(path)


def outputs_among(
    sizes: Mapping[str, int], contents: Mapping[str, list[str]], logs: Collection[str]
) -> set[str]:
    """Return the new paths that no later start can miss. Pure.

    A folder goes wholly or not at all, since a script takes a cache for complete once it finds a part.

    Args:
        sizes: the size of each path that is provably the start's own.
        contents: all paths at and below each of those that is a folder.
    """
    found: set[str] = set()
    for path, size in sizes.items():
        is_top = os.path.dirname(path) not in sizes
        if path not in contents:
            found |= {path} if path in logs or (is_top and not size) else set()
        elif all(part in sizes for part in contents[path]):
            is_cheap = is_top and sum(sizes[part] for part in contents[path]) <= MAX_CHEAP_BYTES
            if is_cheap or folders.undated(path) != path:
                found.update(contents[path])
    emptied = {
        top
        for top, parts in contents.items()
        if any(is_within(path, top) for path in found)
        if all(part in found or part in contents for part in parts)
    }
    return found | emptied
