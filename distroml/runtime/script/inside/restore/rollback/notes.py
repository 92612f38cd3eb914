"""Metadata stored with a memory snapshot: failed attempts to load it, and the ranks' later decisions."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.common.files import replacing
from distroml.errors import UNDECODABLE
from distroml.model.jobs.evidence.repeats import Repeat

Group = tuple[int, int, int]
"""The first and the last of some ranks that have replicas of the same weights, and their number."""


class Baseline(msgspec.Struct, frozen=True, array_like=True):
    """What the last sound weights showed. A mask may be infinite from the start, and some replicas never agree."""

    not_finite: int
    equal: frozenset[Group]


class Suspect(msgspec.Struct, frozen=True):
    """The kept states that gave way: those of ``step`` or later, from before a generation of this run."""

    step: int
    generation: int


class Notes(msgspec.Struct):
    """The metadata of a memory snapshot. Every rank writes it, so it survives whatever the snapshot does."""

    generation: int
    attempts: int = 0
    """The number of starts that loaded the snapshot but completed no step."""
    decisions: dict[int, list[bytes]] = {}
    """The results of ``steps.decide`` in order, by preceding step boundary (0 before the first)."""
    is_outdated: bool = False
    """Whether a later snapshot was due and could not be taken, so that the script's own save may be much newer."""
    resumed_step: int | None = None
    """The step of the snapshot that the last start has selected."""
    is_from_store: bool = False
    """Whether that was a kept state, from which no step has been made yet."""
    suspect: Suspect | None = None
    baseline: Baseline | None = None
    """What the snapshot's weights show, against which the next ones are judged."""
    repeat: Repeat | None = None
    """The last time that the ranks have gone back for spoiled weights."""
    repeat_count: int = 0
    versions: dict[bytes, int] = {}
    """The digests of two replicas that differed then, each with its rank."""


def merged(found: Sequence[Notes], generation: int) -> Notes:
    """Merge the metadata records ``found`` on all nodes, for a memory snapshot taken in ``generation``.

    Only the newest generation's records count. A killed rank may have left a stale one.
    """
    newest = max((rank_notes.generation for rank_notes in found), default=generation)
    notes = Notes(generation)
    for rank_notes in found:
        if rank_notes.generation == newest >= generation:
            notes.attempts = max(notes.attempts, rank_notes.attempts)
            notes.is_outdated |= rank_notes.is_outdated
            notes.is_from_store |= rank_notes.is_from_store
            notes.suspect = notes.suspect or rank_notes.suspect
            notes.baseline = notes.baseline or rank_notes.baseline
            if _progress(rank_notes) > _progress(notes):
                notes.repeat, notes.repeat_count = rank_notes.repeat, rank_notes.repeat_count
                notes.versions = rank_notes.versions
            if rank_notes.resumed_step is not None:
                notes.resumed_step = rank_notes.resumed_step
            for top, decisions in rank_notes.decisions.items():
                notes.decisions[top] = max(decisions, notes.decisions.get(top, []), key=len)
    return notes


def _progress(notes: Notes) -> tuple[int, bool]:
    return notes.repeat_count, notes.repeat is not None and notes.repeat.is_over


def newest(found: Sequence[Sequence[Notes]]) -> list[Notes]:
    """Reduce the records of several nodes to at most one, from which ``merged`` gives the same result."""
    records = [notes for node_notes in found for notes in node_notes]
    return [merged(records, max(notes.generation for notes in records))] if records else []


def read(directory: Path) -> list[Notes]:
    """Return the memory snapshot metadata written by all ranks that have run on this node."""
    notes = []
    for path in directory.glob("*.notes"):
        with contextlib.suppress(OSError, *UNDECODABLE):
            notes.append(decode_msgpack(path.read_bytes(), type=Notes))
    return notes


def excuse(directory: Path, rank: int, generation: int) -> None:
    """Do not count a rank's start against its snapshot, since it was asked to end before its first step."""
    with contextlib.suppress(OSError, *UNDECODABLE):
        notes = decode_msgpack((directory / f"{rank}.notes").read_bytes(), type=Notes)
        if notes.generation == generation and notes.attempts:
            notes.attempts -= 1
            write(directory, rank, notes)


def write(directory: Path, rank: int, notes: Notes) -> None:
    """Atomically replace a rank's memory snapshot metadata. On a disk error the old file stays."""
    path = directory / f"{rank}.notes"
    with contextlib.suppress(OSError), replacing(path, path.with_suffix(".draft")) as draft:
        draft.write_bytes(msgspec.msgpack.encode(notes))
