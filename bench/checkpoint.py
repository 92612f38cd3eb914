"""Benchmark of checkpoints: save throughput, the stall of training, and restore throughput.

The baselines are the raw disk and memory (dd, one memcpy), Distributed Checkpoint (DCP), torch.save and safetensors.
They take turns, each writes a new file, and the disk is idle before each turn.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from bench import commits
from bench.live_job import cluster_at
from bench.object_store import uploads
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.players import Player, playing
from bench.processes import Broken
from bench.table import RUST_PEER, Aim, Row, compare, median, percentiles
from distroml.model import Checkpoint
from distroml.model.reports import ShardFact
from distroml.runtime.checkpoint.commit import write_manifest
from distroml.runtime.storage.stores.file import FileStore

MIB = 1024 * 1024
S3_BYTES = 256 * MIB
ORDER_TIMEOUT_S = 300.0
JOB, RUN = "bench", "run"
PEERS = {
    "dcp": "DCP save (fsync)",
    "dcp-async": "DCP async_save (fsync)",
    "torch": "torch.save of rank 0 + fsync",
}


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    state_bytes: int
    rounds: int
    ranks: tuple[int, ...]
    commits: int
    rate_s: float
    """The duration of each measurement of commit and step rates."""


FULL = Scale(state_bytes=1024 * MIB, rounds=5, ranks=(1, 4), commits=200, rate_s=20.0)
QUICK = Scale(state_bytes=256 * MIB, rounds=3, ranks=(1, 4), commits=20, rate_s=5.0)
COMMIT_EVERY = 25
"""The checkpoint interval in steps when measuring latency, long enough that checkpoints do not overlap."""
RUST_RATE = 22.5


class Ranks:
    """The ranks of one job, and the directory that they save into."""

    def __init__(self, players: Sequence[Player], directory: Path) -> None:
        self.players, self.directory = players, directory
        self._serial = 0
        self.size_bytes = 0

    async def save(self, kind: str) -> tuple[float, float, Checkpoint | None]:
        """Save on all ranks. Return the longest stall and total time in seconds, and DistroML's record, if any."""
        self._serial += 1
        self._settle()
        began = time.perf_counter()
        results = await asyncio.gather(
            *(
                player.ask("save", ORDER_TIMEOUT_S, kind=kind, directory=str(self.directory), step=self._serial)
                for player in self.players
            )
        )  # fmt: skip
        checkpoint = (
            self.commit([result["shard"] for result in results]) if results[0]["shard"] else None
        )
        whole_s = time.perf_counter() - began
        return max(result["stall_s"] for result in results), whole_s, checkpoint

    def commit(self, shards: Sequence[Any]) -> Checkpoint:
        """Write the manifest as the leader does once all shards are durable, but without a log entry."""
        return write_manifest(
            FileStore(self.directory),
            job_id=JOB,
            run_id=RUN,
            generation=1,
            shards=[msgspec.convert(shard, type=ShardFact) for shard in shards],
            committed_at=0.0,
        )

    def _settle(self) -> None:
        """Delete the files of the previous turn and flush the disk."""
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir()
        os.sync()


@asynccontextmanager
async def ranks(bench: Bench[Scale], count: int, threads: int = 1) -> AsyncIterator[Ranks]:
    """Run ``count`` rank processes, each with the whole state in memory."""
    directory = bench.directory / f"ranks-{count}-{time.monotonic_ns()}"
    directory.mkdir()
    async with AsyncExitStack() as stack:
        players = []
        for rank in range(count):
            arguments = [rank, count, directory / "meet", bench.scale.state_bytes, threads]
            players.append(
                await stack.enter_async_context(
                    playing(
                        "checkpoint_process", list(map(str, arguments)), directory / f"{rank}.log"
                    )
                )
            )
        job = Ranks(players, directory / "store")
        sizes = await asyncio.gather(*(p.ask("size", ORDER_TIMEOUT_S) for p in players))
        job.size_bytes = sizes[0]
        yield job
    shutil.rmtree(directory, ignore_errors=True)


async def save(bench: Bench[Scale]) -> list[Row]:
    """Measure the throughput of a durable save, with one rank and with several."""
    rows = []
    for count in bench.scale.ranks:
        async with ranks(bench, count) as job:
            rates: dict[str, list[float]] = {kind: [] for kind in ("dd", "ours", *PEERS)}
            for number in range(-1, bench.scale.rounds):
                bench.say(f"save: {count} ranks, round {number + 1}")
                for kind in _turns(list(rates), number):
                    seconds = (
                        await _dd(bench.directory, job.size_bytes)
                        if kind == "dd"
                        else (await job.save(kind))[1]
                    )
                    if number >= 0:  # the first round only warms up buffers and disk
                        rates[kind].append(job.size_bytes / seconds / 1e9)
        what = f"save, {_size(job.size_bytes)}, {count} rank{'s' * (count > 1)}"
        rows.append(_rate(what, rates, "dd", "dd conv=fdatasync", Aim("ratio", ">=", 0.9)))
        rows += [_rate(what, rates, kind, name) for kind, name in PEERS.items()]
    return rows


async def stall(bench: Bench[Scale]) -> list[Row]:
    """Measure how long a checkpoint blocks the training loop."""
    async with ranks(bench, 1) as job:
        (player,) = job.players
        measurements: dict[str, list[float]] = {
            kind: [] for kind in ("memcpy", "ours", "dcp-async")
        }
        for number in range(-1, bench.scale.rounds):
            bench.say(f"stall: round {number + 1}")
            for kind in _turns(list(measurements), number):
                if kind == "memcpy":
                    seconds = await player.ask("memcpy", ORDER_TIMEOUT_S)
                else:
                    seconds = (await job.save(kind))[0]
                if number >= 0:
                    measurements[kind].append(seconds * 1024 * MIB / job.size_bytes)
    what = "stall of the step loop per GiB"
    return [
        compare(
            what,
            "s",
            "lower",
            ours=measurements["ours"],
            peer_name=name,
            peer=measurements[kind],
            aim=aim,
        )
        for kind, name, aim in (
            ("memcpy", "one memcpy", Aim("ratio", ">=", 1 / 1.2)),
            ("dcp-async", "DCP async_save", None),
        )
    ]


async def training(bench: Bench[Scale]) -> list[Row]:
    """Measure how much a background save slows down training that uses all cores."""
    async with ranks(bench, 1, threads=os.cpu_count() or 1) as job:
        (player,) = job.players
        measurements: dict[str, list[dict[str, float]]] = {"ours": [], "dcp-async": []}
        directory = bench.directory / "training"
        for number in range(-1, bench.scale.rounds):
            bench.say(f"training: round {number + 1}")
            for kind in _turns(list(measurements), number):
                shutil.rmtree(directory, ignore_errors=True)
                directory.mkdir()
                os.sync()
                timings = await player.ask("train", ORDER_TIMEOUT_S, kind=kind, directory=str(directory), step=number + 2)  # fmt: skip
                if number >= 0:
                    measurements[kind].append(timings)
    peer = "DCP async_save"

    def of(kind: str, name: str) -> list[float]:
        return [result[name] for result in measurements[kind]]

    slower = {
        kind: [result["during_s"] / result["rest_s"] for result in results]
        for kind, results in measurements.items()
    }
    note = f"the write took {median(of('ours', 'wall_s')):.2f} s beside {median(of('dcp-async', 'wall_s')):.2f} s"
    size = _size(job.size_bytes)
    return [
        compare("step time while a checkpoint is written / at rest", "", "lower", ours=slower["ours"], peer_name=peer, peer=slower["dcp-async"], note=note),
        compare(f"training time lost to one checkpoint of {size}", "s", "lower", ours=of("ours", "lost_s"), peer_name=peer, peer=of("dcp-async", "lost_s")),
    ]  # fmt: skip


async def restore(bench: Bench[Scale]) -> list[Row]:
    """Measure the throughput of restoring a trainable state, from the page cache and from disk."""
    async with ranks(bench, 1) as job:
        (player,) = job.players
        kinds = ("ours", "safetensors", "dcp")
        measurements: dict[str, dict[str, list[float]]] = {
            where: {kind: [] for kind in kinds} for where in ("memory", "disk")
        }
        _, _, checkpoint = await job.save("ours")
        assert checkpoint is not None
        store = job.directory
        plain, torchs = bench.directory / "plain", bench.directory / "torchs"
        await player.ask("keep", ORDER_TIMEOUT_S, directory=str(plain))
        torchs.mkdir()
        await player.ask("save", ORDER_TIMEOUT_S, kind="dcp", directory=str(torchs), step=1)
        places = {"ours": store, "safetensors": plain, "dcp": torchs / "dcp-1"}
        for number in range(-1, bench.scale.rounds):
            bench.say(f"restore: round {number + 1}")
            for where, rates in measurements.items():
                for kind in _turns(kinds, number):
                    await player.ask("spoil", ORDER_TIMEOUT_S)
                    if where == "disk":
                        _forget(places[kind])
                    record = msgspec.to_builtins(checkpoint) if kind == "ours" else None
                    seconds = await player.ask("restore", ORDER_TIMEOUT_S, kind=kind, directory=str(places[kind]), checkpoint=record)  # fmt: skip
                    if number >= 0:
                        rates[kind].append(job.size_bytes / seconds / 1e9)
    unverified = Aim("ratio", ">=", 0.8)
    rows = []
    for where, rates in measurements.items():
        what = f"restore and verify {_size(job.size_bytes)} from {where}"
        name = "safetensors load_file, unverified"
        rows.append(_rate(what, rates, "safetensors", name, unverified))
        rows.append(_rate(what, rates, "dcp", "DCP load, unverified"))
    return rows


async def compression(bench: Bench[Scale]) -> list[Row]:
    """Measure the time and space of zstd compression on random weights, which is its worst case."""
    async with ranks(bench, 1) as job:
        measurements: dict[str, list[float]] = {"ours-zstd": [], "ours": []}
        sizes: dict[str, int] = {}
        for number in range(-1, min(3, bench.scale.rounds)):
            bench.say(f"compression: round {number + 1}")
            for kind in _turns(list(measurements), number):
                _, seconds, checkpoint = await job.save(kind)
                assert checkpoint is not None
                sizes[kind] = checkpoint.size_bytes
                if number >= 0:
                    measurements[kind].append(seconds)
    share = sizes["ours-zstd"] / sizes["ours"]
    note = f"compressed, uniformly random weights take {100 * share:.1f} % of their size"
    return [
        compare("save with compression: zstd", "s", "lower", ours=measurements["ours-zstd"], peer_name="ours without", peer=measurements["ours"], note=note)
    ]  # fmt: skip


async def s3(bench: Bench[Scale]) -> list[Row]:
    """Measure the throughput of uploading a shard to S3, compared with bare aiobotocore."""
    size = min(bench.scale.state_bytes, S3_BYTES)
    async with uploads(bench.directory, size) as players:
        rates: dict[str, list[float]] = {"ours": [], "bare": []}
        for number in range(-1, bench.scale.rounds):
            bench.say(f"s3: round {number + 1}")
            for kind in _turns(list(rates), number):
                if kind == "ours":
                    seconds = await asyncio.to_thread(players.ours, number + 2)
                else:
                    seconds = await players.bare(number + 2)
                if number >= 0:
                    rates[kind].append(players.size_bytes / seconds / 1e9)
        what = f"a shard of {_size(players.size_bytes)} to S3 (moto, which both wait for)"
    return [
        _rate(what, rates, "bare", "aiobotocore multipart, unverified", Aim("ratio", ">=", 0.9))
    ]


async def commit(bench: Bench[Scale]) -> list[Row]:
    """Measure the time from the last durable shard until all three nodes report the commit, with four ranks."""
    rows = []
    shared = bench.directory / "shared"
    shared.mkdir()
    async with cluster_at(bench.directory) as cluster:
        for store in ("local", f"file://{shared}"):
            kind = store.partition(":")[0]
            bench.say(f"commit: {bench.scale.commits} to {kind}")
            spec = commits.small(COMMIT_EVERY, store)
            latencies = await commits.latencies_s(cluster, spec, bench.scale.commits)
            what = f"last shard durable ({kind}) to committed on all nodes"
            rows += percentiles(what, [1000 * seconds for seconds in latencies], unit="ms")
    return rows


async def rate(bench: Bench[Scale]) -> list[Row]:
    """Measure the commit and step rates of a four-rank job that saves a small state after every step."""
    committed, stepped, plain = [], [], []
    async with cluster_at(bench.directory) as cluster:
        for number in range(bench.scale.rounds):
            bench.say(f"rate: round {number + 1}")
            per_s, steps_per_s = await commits.rates(cluster, commits.small(1), bench.scale.rate_s)
            committed.append(per_s)
            stepped.append(steps_per_s)
            plain.append((await commits.rates(cluster, commits.small(None), bench.scale.rate_s))[1])
    rounds = bench.scale.rounds
    return [
        compare("commits of a small state", "1/s", "higher", ours=committed, peer_name=RUST_PEER, peer=[RUST_RATE] * rounds),
        compare("steps, each saved", "1/s", "higher", ours=stepped, peer_name="ours without checkpoints", peer=plain),
    ]  # fmt: skip


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "save": save,
    "stall": stall,
    "training": training,
    "restore": restore,
    "compression": compression,
    "s3": s3,
    "commit": commit,
    "rate": rate,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)


def _turns(kinds: Sequence[str], number: int) -> list[str]:
    """Rotate ``kinds`` so that a different one goes first in each round."""
    turn = number % len(kinds)
    return [*kinds[turn:], *kinds[:turn]]


def _rate(
    what: str, rates: dict[str, list[float]], peer: str, name: str, aim: Aim | None = None
) -> Row:
    return compare(
        what, "GB/s", "higher", ours=rates["ours"], peer_name=name, peer=rates[peer], aim=aim
    )


def _forget(directory: Path) -> None:
    """Evict the files in ``directory`` from the page cache."""
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 1024 / MIB:.2g} GiB"


async def _dd(directory: Path, size_bytes: int) -> float:
    """Return the seconds that dd takes to write and sync ``size_bytes``."""
    file = directory / "dd"
    file.unlink(missing_ok=True)
    os.sync()
    began = time.perf_counter()
    process = await asyncio.create_subprocess_exec(
        "dd",
        "if=/dev/zero",
        f"of={file}",
        "bs=16M",
        f"count={size_bytes}",
        "iflag=count_bytes",
        "conv=fdatasync",
        stderr=asyncio.subprocess.DEVNULL,
    )
    if await process.wait():
        raise Broken("dd failed")
    seconds = time.perf_counter() - began
    file.unlink()
    return seconds
