"""The ``index`` task: each rank lists the files, and scans the new or changed ones in its share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import PLAN_SUFFIX, Lot
from distroml.runtime.datasets.formats.interface import Scanned
from distroml.runtime.datasets.indexing.comparing import Comparison
from distroml.runtime.datasets.indexing.parts import encode_part, encode_plan, part_of
from distroml.runtime.datasets.indexing.planning import Plan, plan
from distroml.runtime.datasets.indexing.reusing import EarlierScans
from distroml.runtime.datasets.indexing.scanning import scan_each
from distroml.runtime.datasets.registry import reuse
from distroml.runtime.datasets.stores.interface import DataStore, Listed
from distroml.runtime.datasets.tasks.lots import cut_for_reading
from distroml.runtime.datasets.tasks.rank import ProgressCallback, Rank

NAME_CHARACTERS = 16
"""The length of the plan digest's prefix in the names of result files."""


def index(rank: Rank, store: DataStore, parsing: Parsing, scans: bytes = b"") -> None:
    """Index this rank's share of the files, writing the plan and one partial index per lot (batch of files).

    Whether all ranks had the same plan is checked when the task is finished.

    Args:
        scans: the file scans stored with the previous version.
    """
    earlier = EarlierScans(scans, parsing)
    planned = _kept_plan(rank, store) or plan(store, parsing, earlier.is_unchanged)
    name = planned.digest[:NAME_CHARACTERS]
    if not (rank.results / f"{name}{PLAN_SUFFIX}").exists():
        rank.write_result(f"{name}{PLAN_SUFFIX}", encode_plan(planned))
    lots = [
        planned.files[lot.start : lot.stop]
        for lot in cut_for_reading([file.size_bytes for file in planned.files])
    ]
    comparison, done = Comparison(planned.format, planned.settings), set[int]()

    def scanned(number: int, reached: ProgressCallback) -> Lot:
        results, tally = _found(store, planned, lots[number], parsing, earlier, reached)
        part = part_of(results)
        comparison.add(part.remarks.schemas, has_all_before=len(done) == number)
        done.add(number)
        rank.write_result(
            f"{name}-{number:04}{reuse.SCANS_SUFFIX}", earlier.section(planned, results)
        )
        return Lot(number=number, count=len(lots), parts=(encode_part(part),), tally=tally)

    sizes = [sum(file.size_bytes for file in lot) for lot in lots]
    rank.work(sizes, len(planned.files), scanned, of=name)


def _found(
    store: DataStore,
    planned: Plan,
    files: Sequence[Listed],
    parsing: Parsing,
    earlier: EarlierScans,
    reached: ProgressCallback,
) -> tuple[list[tuple[Listed, Scanned]], dict[str, int]]:
    """Scan files or reuse their cached scans. Return the results and a tally of what was reused or read, and why."""
    known, tally = earlier.of(planned, files), Counter[str]()
    results, unknown = dict[Listed, Scanned](), list[Listed]()
    for file in files:
        if isinstance(before := known[file.name], Scanned):
            results[file] = before
            tally.update({reuse.REUSED: 1, reuse.REUSED_BYTES: file.size_bytes})
        else:
            unknown.append(file)
            tally.update({before: 1, reuse.READ_BYTES: file.size_bytes})
    reused_bytes = tally[reuse.REUSED_BYTES]
    results.update(
        scan_each(
            store,
            planned,
            unknown,
            parsing,
            lambda _, size_bytes: reached(reused_bytes + size_bytes),
        )
    )
    return [(file, results[file]) for file in files], dict(tally)


def _kept_plan(rank: Rank, store: DataStore) -> Plan | None:
    """Load the indexing plan written before a restart, if any, so that new files do not invalidate finished work.

    The files' version stamps are refreshed, because the plan may come from a node with its own copy of a directory.
    """
    path = min(rank.results.glob(f"*{PLAN_SUFFIX}"), default=None)
    if path is None:
        return None
    planned = decode_msgpack(path.read_bytes(), type=Plan)
    stamped = {(file.name, file.size_bytes): file for file in store.list()}
    files = [stamped.get((file.name, file.size_bytes), file) for file in planned.files]
    return msgspec.structs.replace(planned, files=files)
