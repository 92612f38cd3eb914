"""``index``: each rank lists the files, and scans those of its lots that the previous version does not have as they are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec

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
from distroml.runtime.datasets.tasks.rank import Rank, Reached

NAME_CHARACTERS = 16
"""Of a plan's digest, in the names of files."""


def index(rank: Rank, store: DataStore, parsing: Parsing, scans: bytes = b"") -> None:
    """Leave the plan, and a part of the index for each lot. Whether all ranks had the same plan is seen at the end.

    Args:
        scans: those that were kept with the previous version.
    """
    earlier = EarlierScans(scans, parsing)
    planned = _kept_plan(rank, store) or plan(store, parsing, earlier.is_unchanged)
    name = planned.digest[:NAME_CHARACTERS]
    if not (rank.results / f"{name}{PLAN_SUFFIX}").exists():
        rank.leave(f"{name}{PLAN_SUFFIX}", encode_plan(planned))
    lots = [
        planned.files[lot.start : lot.stop]
        for lot in cut_for_reading([file.size_bytes for file in planned.files])
    ]
    comparison, done = Comparison(planned.format, planned.settings), set[int]()

    def scanned(number: int, reached: Reached) -> Lot:
        found, tally = _found(store, planned, lots[number], parsing, earlier, reached)
        part = part_of(found)
        comparison.add(part.remarks.schemas, has_all_before=len(done) == number)
        done.add(number)
        rank.leave(f"{name}-{number:04}{reuse.SCANS_SUFFIX}", earlier.section(planned, found))
        return Lot(number=number, count=len(lots), parts=(encode_part(part),), tally=tally)

    sizes = [sum(file.size_bytes for file in lot) for lot in lots]
    rank.work(sizes, len(planned.files), scanned, of=name)


def _found(
    store: DataStore,
    planned: Plan,
    files: Sequence[Listed],
    parsing: Parsing,
    earlier: EarlierScans,
    reached: Reached,
) -> tuple[list[tuple[Listed, Scanned]], dict[str, int]]:
    """What is in each file, and a tally of how that is known."""
    known, tally = earlier.of(planned, files), Counter[str]()
    found, unknown = dict[Listed, Scanned](), list[Listed]()
    for file in files:
        if isinstance(before := known[file.name], Scanned):
            found[file] = before
            tally.update({reuse.REUSED: 1, reuse.REUSED_BYTES: file.size_bytes})
        else:
            unknown.append(file)
            tally.update({before: 1, reuse.READ_BYTES: file.size_bytes})
    reused_bytes = tally[reuse.REUSED_BYTES]
    found.update(
        scan_each(
            store,
            planned,
            unknown,
            parsing,
            lambda _, size_bytes: reached(reused_bytes + size_bytes),
        )
    )
    return [(file, found[file]) for file in files], dict(tally)


def _kept_plan(rank: Rank, store: DataStore) -> Plan | None:
    """After a restart the first listing still counts, so a file that has come since does not void what is done.

    The stamps are those of now: the plan may be from another node, with its own copy of a directory.
    """
    kept = min(rank.results.glob(f"*{PLAN_SUFFIX}"), default=None)
    if kept is None:
        return None
    planned = msgspec.msgpack.decode(kept.read_bytes(), type=Plan)
    stamped = {(file.name, file.size_bytes): file for file in store.list()}
    files = [stamped.get((file.name, file.size_bytes), file) for file in planned.files]
    return msgspec.structs.replace(planned, files=files)
