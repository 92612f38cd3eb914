"""Derives a dataset task's outcome from the result files of its completed job."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from msgspec.structs import replace

from distroml.common.decoders import decode_msgpack
from distroml.common.text.quantities import counted, first_of
from distroml.errors import UNDECODABLE, DatasetChanged, InvalidDataset
from distroml.model import Job
from distroml.model.datasets.task_jobs import (
    DROPPED,
    LEFT_OVER,
    LOT_SUFFIX,
    PLAN_SUFFIX,
    READ,
    RESULTS,
    Lot,
    Order,
)
from distroml.model.trees import Entry
from distroml.runtime.datasets.index import MAX_INDEX_BYTES, Index
from distroml.runtime.datasets.indexing.merging import merge
from distroml.runtime.datasets.indexing.parts import decode_part
from distroml.runtime.datasets.indexing.planning import Plan
from distroml.runtime.datasets.indexing.reusing import joined
from distroml.runtime.datasets.registry import reuse
from distroml.runtime.datasets.registry.packing_notes import packing_notes
from distroml.runtime.storage.blobs.service import Blobs
from distroml.spec.store_urls import parse_data_url

MAX_NOTES, MAX_NOTE_CHARACTERS = 10, 400
MAX_NAMED = 10
"""The maximum number of file names listed in one message."""
MAX_FINDINGS = 3
MAX_SCANS_BYTES = 2**30
"""The size limit for stored file scans. Above it none are stored, and the next version reads all files."""

_T = TypeVar("_T")


@dataclass(frozen=True)
class Outcome:
    url: str
    index: Index | None
    """The new dataset's index, or None for ``verify``."""
    notes: tuple[str, ...]
    scans: bytes = b""
    """The serialized file scans that the next version can reuse."""


async def outcome_of(blobs: Blobs, job: Job, order: Order) -> Outcome:
    """Fetch a completed dataset job's result files and compute the task's outcome.

    Raises:
        InvalidDataset: the task has failed.
        StoreError: the files cannot be fetched (see ``Blobs.bring``).
    """
    results: dict[str, Entry] = {}
    # Result files are never deleted, and rewritten ones are equivalent, so the order of the trees does not matter.
    for name in job.folder.working_trees if job.folder else ():
        entries = (await blobs.bring(name, job)).entries
        results |= {
            entry.path: entry for entry in entries if entry.blob and entry.path.startswith(RESULTS)
        }
    scans = {path: results.pop(path) for path in list(results) if path.endswith(reuse.SCANS_SUFFIX)}
    if sum(entry.size_bytes for entry in results.values()) > MAX_INDEX_BYTES:
        raise InvalidDataset(
            "The index would be too large. Register the files in several parts, or with a larger --chunk-bytes."
        )
    if sum(entry.size_bytes for entry in scans.values()) <= MAX_SCANS_BYTES:
        results |= scans
    chunks = blobs.disk.blobs.chunks
    files = await blobs.disk.run(
        lambda: {path: b"".join(chunks(entry.blob)) for path, entry in results.items()}
    )
    outcome = await asyncio.to_thread(outcome_from, order, files)
    if order.kind == "prepare" and outcome.index is not None:
        await asyncio.to_thread(check_shared, order.url, outcome.index.names, blobs.node)
    return outcome


def check_shared(url: str, names: Iterable[str], node: str) -> None:
    """Check that this node sees all prepared files in a local output directory.

    If the directory is on each node's own disk, each node has only the files that it wrote itself.

    Raises:
        InvalidDataset: this node does not see a file that was written into a directory.
    """
    place = parse_data_url(url, "to")
    for name in names if place.scheme == "file" else ():
        try:
            os.lstat(f"{place.place}/{name}")
        except (FileNotFoundError, NotADirectoryError):
            raise InvalidDataset(
                f"{name} was written to {place.place}, and node '{node}' does not see it there. Give --to a directory "
                "that all nodes share, or a bucket."
            ) from None
        except OSError:
            return  # the project's user may have permissions that the node's user does not


def outcome_from(order: Order, files: Mapping[str, bytes]) -> Outcome:
    """Compute a task's outcome from its result files, which are validated because user code could have written them."""
    plans = [
        _decoded(path, data, Plan) for path, data in files.items() if path.endswith(PLAN_SUFFIX)
    ]
    if len(plans) > 1:
        raise InvalidDataset(_disagreement(plans[0], plans[1], order.url))
    lots = [_decoded(path, data, Lot) for path, data in files.items() if path.endswith(LOT_SUFFIX)]
    lots.sort(key=lambda lot: lot.number)
    is_whole = lots and [(lot.number, lot.count) for lot in lots] == [
        (number, len(lots)) for number in range(len(lots))
    ]
    if not is_whole or (order.kind == "index" and not plans):
        raise InvalidDataset(
            "Its job has ended without the results of all of its work; its log may say why. Try again."
        )
    if order.kind == "verify":
        return Outcome(order.url, None, _bounded(_verified(order, lots)))
    index, notes = _prepared(order, lots) if order.kind == "prepare" else _indexed(plans[0], lots)
    if order.total_samples not in (None, index.extent.samples):
        raise InvalidDataset(
            f"The files have {counted(index.extent.samples, 'sample')}, and total_samples says "
            f"{order.total_samples:,}. Check whether files are missing, or correct the number."
        )
    if order.kind == "prepare":
        return Outcome(order.url, index, _bounded(notes))
    reused = reuse.reuse_notes(order.previous, _tally(lots)) if order.previous else []
    scans = joined(files[path] for path in sorted(files) if path.endswith(reuse.SCANS_SUFFIX))
    return Outcome(order.url, index, (*reused, *_bounded(notes)), scans)


def _tally(lots: Sequence[Lot]) -> Counter[str]:
    return sum((Counter(lot.tally) for lot in lots), Counter[str]())


def _indexed(plan: Plan, lots: Sequence[Lot]) -> tuple[Index, list[str]]:
    index = _merged(plan, lots)
    summary, notes = index.summary, []
    if summary.skipped:
        notes.append(f"Left out ({counted(summary.skipped, 'broken sample')}):")
        for finding in summary.findings[:MAX_FINDINGS]:
            notes.append(
                f"  {finding.file}{f', line {finding.line}' if finding.line else ''}: {finding.reason}"
            )
    return index, [*notes, *summary.warnings]


def _prepared(order: Order, lots: Sequence[Lot]) -> tuple[Index, list[str]]:
    tally, notes = _tally(lots), []
    if tally[DROPPED]:
        notes.append(
            f"The transform dropped {tally[DROPPED]:,} of {counted(tally[READ], 'sample')}."
        )
    plans = [_decoded("a plan", data, Plan) for lot in lots for data in lot.plans]
    if tally[LEFT_OVER]:
        left_over = counted(tally[LEFT_OVER], "token")
        notes.append(
            f"Left out at the ends of {counted(len(lots), 'lot')}: {left_over}, too few for a sample."
            + ("" if plans else " Give a smaller --context.")
        )
    notes += packing_notes(order.preparation, tally) if order.preparation else []
    if not plans:
        raise InvalidDataset(" ".join(["No sample is left.", *notes]))
    files = sorted(file for plan in plans for file in plan.files)
    return _merged(replace(plans[0], files=files, warnings=()), lots), notes


def _merged(plan: Plan, lots: Iterable[Lot]) -> Index:
    return merge(plan, (decode_part(part) for lot in lots for part in lot.parts))


def _verified(order: Order, lots: Sequence[Lot]) -> list[str]:
    assert order.source is not None
    reference, files = order.source.reference, counted(order.source.extent.files, "file")
    replaced, missing, new = (
        [name for lot in lots for name in lot.files.get(what, ())]
        for what in ("replaced", "missing", "new")
    )
    new_files_note = (
        [f"Not in this version (new, or not chosen): {first_of(new, MAX_NAMED)}."] if new else []
    )
    if not replaced and not missing:
        return [f"{reference}: {files} verified; nothing has changed.", *new_files_note]
    differences = [
        f"{what}: {first_of(names, MAX_NAMED)}."
        for what, names in (("Replaced", replaced), ("Missing", missing))
        if names
    ]
    advice = "Put them back, or register the files again as a new version."
    if replaced:  # its stamp may not show it
        advice = "Put them back, or register the files again as a new version, with --reread."
    raise DatasetChanged(
        " ".join(
            [
                f"The files of {reference} in {order.url} have changed.",
                *differences,
                advice,
                *new_files_note,
            ]
        )
    )


def _disagreement(first: Plan, second: Plan, url: str) -> str:
    names = sorted({file.name for file in set(first.files) ^ set(second.files)})
    what = first_of(names, MAX_NAMED) if names else "the files that describe the others"
    return (
        f"The workers did not find the same files in {url}; they differ in {what}. All nodes must see the same "
        "files there, and nothing may write to them meanwhile."
    )


def _bounded(notes: Sequence[str]) -> tuple[str, ...]:
    if len(notes) > MAX_NOTES:
        more = len(notes) - MAX_NOTES + 1
        notes = [*notes[: MAX_NOTES - 1], f"'distroml dataset show' has {more} more warnings."]
    return tuple(
        note if len(note) <= MAX_NOTE_CHARACTERS else f"{note[: MAX_NOTE_CHARACTERS - 1]}…"
        for note in notes
    )


def _decoded(what: str, data: bytes, kind: type[_T]) -> _T:
    try:
        return decode_msgpack(data, type=kind)
    except UNDECODABLE as error:
        raise InvalidDataset(f"Its job wrote {what}, which cannot be read: {error}.") from None
