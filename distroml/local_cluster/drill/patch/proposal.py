"""The pure function that turns the observed stacks and the sources into a patch."""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from distroml.local_cluster.drill.patch import iterators, loops
from distroml.local_cluster.drill.patch.sources import Mark, NoPatch, Source
from distroml.local_cluster.drill.patch.stacks import Stack
from distroml.runtime.script.inside.injected.drill.rounds import dotted

MAX_MARKS: Final = 2


class Change(NamedTuple):
    """The contents of a file before and after a patch."""

    old: bytes
    new: bytes


class Proposal(NamedTuple):
    """A patch that no run has tried yet."""

    marks: list[Mark]
    changes: dict[str, Change]
    """The changes by file. That with the loop over steps is first, because it also works alone."""
    notes: list[str]
    epochs: loops.Loop | None = None
    """The marked loop around the steps."""
    unmarked: Sequence[loops.Loop] = ()
    """The loops around the steps that may go round, and that the patch leaves as they are."""


def files_of(stacks: Sequence[Stack]) -> set[str]:
    """Return the files whose contents ``propose`` may need."""
    frames = (frame for stack in stacks for frame in stack.frames)
    return {
        frame.file for frame in frames if frame.loops or (frame.iterators and not frame.is_library)
    }


def propose(stacks: Sequence[Stack], contents: Mapping[str, bytes]) -> Proposal:
    """Return the patch that marks the loops around the observed updates.

    Raises:
        NoPatch: there is none of at most two lines.
    """
    sources = {file: Source(file, data) for file, data in contents.items()}
    nest = loops.choose(stacks, sources)
    wanted = [nest.steps.mark("batches"), *([nest.epochs.mark("epochs")] if nest.epochs else [])]
    missing = [
        mark for mark in (*wanted, *iterators.advanced(nest, sources)) if not _is_marked(mark)
    ]
    if not missing:
        raise NoPatch(f"The loop at {nest.steps.place} is marked already.")
    marks = missing[:MAX_MARKS]
    changes = {
        file: Change(
            contents[file], sources[file].marked([mark for mark in marks if mark.file == file])
        )
        for file in dict.fromkeys(mark.file for mark in marks)
    }
    notes = [
        f"The loop at {loop.place} was not seen to go round, and is left as it is. If it trains in a later round, "
        "it needs distroml.epochs too."
        for loop in nest.unmarked
    ]
    notes += [
        f"The steps may also read the iterator that is made at {mark.place}. If so, wrap it in distroml.batches too."
        for mark in missing[MAX_MARKS:]
    ]
    return Proposal(marks, changes, notes, nest.epochs, nest.unmarked)


def rounds(stacks: Sequence[Stack], contents: Mapping[str, bytes]) -> dict[str, list[int]]:
    """Return the steps that have begun a later round of an outer loop, by that loop's place."""
    return loops.rounds(stacks, {file: Source(file, data) for file, data in contents.items()})


def _is_marked(mark: Mark) -> bool:
    node = mark.node
    if isinstance(node, ast.While):
        return False
    value = node.iter if isinstance(node, ast.For) else node.value
    return value is not None and any(dotted(part) == "distroml" for part in ast.walk(value))
