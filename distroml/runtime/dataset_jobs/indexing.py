"""``index``: each rank lists the files, and scans its lots of them."""

from __future__ import annotations

import msgspec

from distroml.dataset_tasks import PLAN_SUFFIX, Lot
from distroml.datasets import Parsing
from distroml.runtime.dataset_jobs.lots import cut_for_reading
from distroml.runtime.dataset_jobs.rank import Rank, Reached
from distroml.runtime.datasets.indexing.comparing import Comparison
from distroml.runtime.datasets.indexing.parts import encode_part
from distroml.runtime.datasets.indexing.planning import Plan, plan
from distroml.runtime.datasets.indexing.scanning import scan
from distroml.runtime.datasets.stores.interface import DataStore

NAME_CHARACTERS = 16
"""Of a plan's digest, in the names of files."""


def index(rank: Rank, store: DataStore, parsing: Parsing) -> None:
    """Leave the plan, and a part of the index for each lot. Whether all ranks had the same plan is seen at the end."""
    planned = _kept_plan(rank) or plan(store, parsing)
    name = planned.digest[:NAME_CHARACTERS]
    if not (rank.results / f"{name}{PLAN_SUFFIX}").exists():
        rank.leave(f"{name}{PLAN_SUFFIX}", msgspec.msgpack.encode(planned))
    lots = [
        planned.files[lot.start : lot.stop]
        for lot in cut_for_reading([file.size_bytes for file in planned.files])
    ]
    comparison, done = Comparison(planned.format, planned.settings), set[int]()

    def scanned(number: int, reached: Reached) -> Lot:
        part = scan(
            store, planned, lots[number], parsing, lambda _, size_bytes: reached(size_bytes)
        )
        comparison.add(part.remarks.schemas, has_all_before=len(done) == number)
        done.add(number)
        return Lot(number=number, count=len(lots), parts=(encode_part(part),))

    sizes = [sum(file.size_bytes for file in lot) for lot in lots]
    rank.work(sizes, len(planned.files), scanned, of=name)


def _kept_plan(rank: Rank) -> Plan | None:
    """After a restart the first listing still counts, so a file that has come since does not void what is done."""
    kept = min(rank.results.glob(f"*{PLAN_SUFFIX}"), default=None)
    return None if kept is None else msgspec.msgpack.decode(kept.read_bytes(), type=Plan)
