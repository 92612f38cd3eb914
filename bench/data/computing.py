"""CPU time of the purely computational dataset operations: placement, seeking and indexing."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from bench.data.samples import KINDS
from bench.data.workload import Scale, files_of
from bench.parts import Bench
from bench.table import Aim, Row, alone, compare
from distroml.model import Generation, Member
from distroml.model.datasets.dataset import Extent, Parsing
from distroml.model.jobs.owners import owners_in_order
from distroml.runtime.coordinator.scheduling.owners import ownership
from distroml.runtime.coordinator.scheduling.placement import Request, place
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.order.lanes import LaneOrder
from distroml.runtime.datasets.order.mixing import MixedOrder
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.order.placement import place_files
from distroml.runtime.datasets.order.sizing import lanes_for
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.spec import convert_spec

FILES, HOSTS, LOST = 100_000, 1000, 417
CHUNKS, CHUNK_SAMPLES, CHUNK_BYTES = 10**6, 1000, 2**20
SEEK_BATCH, SEEK_EPOCH = 4096, 7
REPEATS = 5
"""The repetitions per round of an operation that takes only milliseconds."""


async def placement(bench: Bench[Scale]) -> list[Row]:
    """Measure the placement of files on hosts and of logical shards on ranks after one host is lost."""
    bench.say("placement")
    times = [
        _cpu_s(lambda: place_files(FILES, HOSTS, (LOST,))) * 1000
        for _ in range(bench.scale.rounds * REPEATS)
    ]
    before, after = place_files(FILES, HOSTS), place_files(FILES, HOSTS, (LOST,))
    counts = np.delete(np.bincount(after), LOST)
    by_table, in_order = _shards_moved()
    return [
        alone(f"placing {FILES:,} files on {HOSTS:,} hosts", times, unit="ms", aim=Aim("ours", "<", 5)),
        alone("most files of a host less fewest", [int(np.ptp(counts))], unit="1", aim=Aim("ours", "<=", 1)),
        alone("files that move when a host is lost", [int((before != after).sum())], unit="1", aim=Aim("ours", "<=", FILES // HOSTS)),
        compare(
            f"logical shards that move when 1 of {HOSTS:,} ranks is lost",
            "1",
            "lower",
            ours=[by_table],
            peer_name="dealt out in order",
            peer=[in_order],
            aim=Aim("ours", "<=", 1),
        ),
    ]  # fmt: skip


def _shards_moved() -> tuple[int, int]:
    """Return how many logical shards change hosts, with the coordinator's owner table and without it."""
    spec = convert_spec(
        {
            "model": "mlp",
            "dataset": "synthetic",
            "resources": {"workers": HOSTS, "min_workers": 1},
            "hyperparameters": {"batch_size": HOSTS},
        }
    )
    members = tuple(Member(rank, 0, f"host-{rank}", 1) for rank in range(HOSTS))
    left = members[:LOST] + members[LOST + 1 :]
    request = Request(
        job_id="job",
        workers=HOSTS,
        priority=0,
        submit_index=1,
        fewest=1,
        recovering=True,
        survivors=left,
    )
    placed = place(
        request, [Host(node=member.node, incarnation=1, slots=1, free=1) for member in left]
    )
    assert placed is not None
    before = Generation(number=1, members=members, formed_at=0.0, reason="")
    owned = ownership(spec, before, placed, planned=False)

    def moved(owners: Sequence[int], now: Sequence[Member]) -> int:
        return sum(now[rank].node != was.node for rank, was in zip(owners, members, strict=True))

    in_order = owners_in_order(HOSTS, len(left))
    return moved(owned.owners or in_order, owned.placement.members), moved(in_order, placed.members)


async def seek(bench: Bench[Scale]) -> list[Row]:
    """Measure seeking to the middle of a later epoch without computing any earlier step."""
    bench.say("seek")
    rows, samples = np.full(CHUNKS, CHUNK_SAMPLES), CHUNKS * CHUNK_SAMPLES
    files = np.arange(CHUNKS) * FILES // CHUNKS
    extent = Extent(
        files=FILES,
        chunks=CHUNKS,
        samples=samples,
        size_bytes=CHUNKS * CHUNK_BYTES,
        largest_chunk_bytes=CHUNK_BYTES,
    )
    schedule = Schedule(samples, SEEK_BATCH)
    step = (2 * SEEK_EPOCH + 1) * schedule.batches_per_epoch // 2
    times_ms: dict[str, list[float]] = {}

    def note(what: str, seconds: float) -> None:
        times_ms.setdefault(what, []).append(seconds * 1000)

    for seed in range(bench.scale.rounds):
        for shards in (1024, 64, 1):
            began_s = time.process_time()
            lanes = LaneOrder(rows, files, FILES, "digest", seed, lanes_for(extent, workers=shards))
            note("the order of 10^9 samples, once in a process", time.process_time() - began_s)
            draws = partial(MixedOrder([lanes], [1.0], schedule).draws, shards=[0], count=shards)
            whose = f"1 of {shards:,} ranks" if shards > 1 else "the only rank"
            note(f"seek to any step: {whose}", _cpu_s(partial(draws, range(step, step + 1))))
            note(f"the step after it: {whose}", _cpu_s(partial(draws, range(step + 1, step + 2))))
    return [alone(what, times, unit="ms") for what, times in times_ms.items()]


async def index(bench: Bench[Scale]) -> list[Row]:
    """Measure indexing throughput. The files are in the page cache, so disk speed does not matter."""
    rows = []
    for kind in KINDS:
        directory = await files_of(bench, kind)
        bench.say(f"index: {kind}")
        size_mib = sum(path.stat().st_size for path in directory.iterdir()) / 2**20
        indexing = partial(build_index, LocalStore(directory), Parsing())
        indexing()  # imports the format
        ours, plain = [], []
        for _ in range(bench.scale.rounds):
            ours.append(size_mib / _cpu_s(indexing))
            plain.append(size_mib / _cpu_s(partial(_read, directory)))
        what = f"indexing per processor second: {kind}"
        rows.append(
            compare(what, "MiB/s", "higher", ours=ours, peer_name="only reading", peer=plain)
        )
    return rows


def _read(directory: Path) -> None:
    for path in directory.iterdir():
        with path.open("rb", buffering=0) as file:
            while file.read(CHUNK_BYTES):
                pass


def _cpu_s(work: Callable[[], object]) -> float:
    began_s = time.process_time()
    work()
    return time.process_time() - began_s
