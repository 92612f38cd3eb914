"""The pure function that turns the observed stacks and the sources into marks, and into the patch that has them."""

from __future__ import annotations

import ast
import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distroml.local_cluster.drill.patch import iterators, loops
from distroml.local_cluster.drill.patch.sources import Mark, NoPatch, Source
from distroml.local_cluster.drill.patch.stacks import Stack
from distroml.runtime.script.inside.fronts.loops.stored import rewriting
from distroml.runtime.script.inside.fronts.loops.stored.file import StoredMark
from distroml.runtime.script.inside.injected.drill.rounds import dotted
from distroml.runtime.training.state.values.variables.user_code import FRAMEWORKS


class Change(NamedTuple):
    """The contents of a file before and after a patch."""

    old: bytes
    new: bytes


class Proposal(NamedTuple):
    """Marks that no run has tried yet, as a patch or as stored marks."""

    marks: list[Mark]
    changes: dict[str, Change]
    """The patch's changes by file. That with the loop over steps is first, because it also works alone."""
    notes: list[str]
    epochs: Sequence[loops.Loop] = ()
    """The marked loops around the steps."""
    unmarked: Sequence[loops.Loop] = ()
    """The loops around the steps that may go round, and that are left as they are."""
    stored: Sequence[StoredMark] = ()
    """The marks for the project's file, if they are to be stored and no source is to change."""
    packages: Sequence[str] = ()
    """The libraries whose objects are to be copied like the script's own, with stored marks."""


def files_of(stacks: Sequence[Stack]) -> set[str]:
    """Return the files whose contents ``propose`` may need."""
    frames = [frame for stack in stacks for frame in stack.frames]
    with_iterators = [
        frame for frame in frames if frame.iterators and frame.package not in FRAMEWORKS
    ]
    owners = (owner for frame in with_iterators for owner in frame.owners.values())
    return {
        *(frame.file for frame in (*with_iterators, *(frame for frame in frames if frame.loops))),
        *(file for file, module in owners if module.partition(".")[0] not in FRAMEWORKS),
    }


def propose(
    stacks: Sequence[Stack], contents: Mapping[str, bytes], *, stores: bool = False
) -> Proposal:
    """Return the marks for the loops around the observed updates.

    They are a patch, unless the user ``stores`` them, or one is outside of the project.

    Raises:
        NoPatch: there are none.
    """
    sources = {file: Source(file, data) for file, data in contents.items()}
    nest = loops.choose(stacks, sources)
    of_loops = [
        nest.steps.mark("batches"),
        *(loop.mark("epochs") for loop in reversed(nest.epochs)),
    ]
    for_patch = iterators.advanced(nest, sources, with_passes=True)
    stores |= any(os.path.isabs(mark.file) for mark in (*of_loops, *for_patch))
    of_iterators = iterators.advanced(nest, sources, with_passes=False) if stores else for_patch
    marks = [mark for mark in (*of_loops, *of_iterators) if not _is_marked(mark)]
    if not marks:
        raise NoPatch(f"The loop at {nest.steps.place} is marked already.")
    notes = [
        f"The loop at {loop.place} was not seen to go round, and is left as it is. If it trains in a later round, "
        "it needs distroml.epochs too."
        for loop in nest.unmarked
    ]
    if stores:
        stored = [_stored(mark, sources[mark.file], nest.stacks[0]) for mark in marks]
        return Proposal(marks, {}, notes, nest.epochs, nest.unmarked, stored)
    changes = {
        file: Change(
            contents[file], sources[file].marked([mark for mark in marks if mark.file == file])
        )
        for file in dict.fromkeys(mark.file for mark in marks)
    }
    return Proposal(marks, changes, notes, nest.epochs, nest.unmarked)


def rounds(stacks: Sequence[Stack], contents: Mapping[str, bytes]) -> dict[str, list[int]]:
    """Return the steps that have begun a later round of an outer loop, by that loop's place."""
    return loops.rounds(stacks, {file: Source(file, data) for file, data in contents.items()})


def _stored(mark: Mark, source: Source, stack: Stack) -> StoredMark:
    """Describe a mark by its file within the project, or else by its module, which is the same on every host."""
    if not rewriting.can_mark(mark.node):
        raise NoPatch(f"The 'else' of the loop at {mark.place} has a 'break' or a 'continue'.")
    modules = {frame.file: frame.module for frame in stack.frames}
    modules |= dict(owner for frame in stack.frames for owner in frame.owners.values())
    module = modules[mark.file] if os.path.isabs(mark.file) else ""
    file = "" if module else mark.file
    return rewriting.describe(source.tree, mark.node, mark.function, file=file, module=module)


def _is_marked(mark: Mark) -> bool:
    node = mark.node
    if isinstance(node, ast.While):
        return False
    value = node.iter if isinstance(node, ast.For) else node.value
    return value is not None and any(dotted(part) == "distroml" for part in ast.walk(value))
