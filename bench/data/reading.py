"""Measures an epoch from disk and the first batch from S3. The loaders take turns, each in a new process."""

from __future__ import annotations

import shutil
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

from bench.data.bucket import Bucket, bucket_at
from bench.data.loaders import BATCH, OURS, PEERS, SMALL_LITDATA, WEBDATASET
from bench.data.probe import Reading
from bench.data.sides import Sides
from bench.data.workload import Scale, register
from bench.live_job import until_warm
from bench.parts import Bench
from bench.strategies.workload import in_turn
from bench.table import Aim, Row, compare, median
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster

AS_WELL = 0.5
"""The fraction of DistroML's groups per batch that a baseline needs for its shuffle to count as comparable."""
SPEED_AIM, START_AIM = Aim("ratio", ">=", 0.9), Aim("ratio", ">=", 2)
OWN_READER_AIM = Aim("ratio", ">=", 1)
START_PEER = "litdata"
FROM_S3 = "jsonl from S3, in a job"
HOW_TO_GET = "bench/README.md says how to install the peers, and --peers names their Python"

Taken = Mapping[str, Sequence[Reading]]
Turn = Callable[[], Awaitable[Reading]]


class Stage:
    """A node and a bucket, with methods that prepare each loader's measurement on them.

    Args:
        samples: the number of samples in an epoch, or None to read only the first batch.
    """

    def __init__(
        self,
        sides: Sides,
        bucket: Bucket,
        cluster: LocalCluster,
        client: AsyncClient,
        samples: int | None,
    ) -> None:
        self._sides, self._bucket, self._samples = sides, bucket, samples
        self._cluster, self._client = cluster, client
        self._registered: dict[str, str] = {}

    async def ours(self, side: str, *, from_bucket: bool, in_job: bool) -> Turn:
        """Register the files of a format, and return a function that measures DistroML reading them."""
        place = await self._place(OURS[side].files, from_bucket)
        if place not in self._registered:
            name = f"{side}-{len(self._registered)}"
            self._registered[place] = await register(self._client, name, place)
        (node,) = self._cluster.nodes.values()
        order = self._order(side, self._registered[place], from_bucket, node.pid)

        async def turn() -> Reading:
            if not in_job:
                environ = self._cluster.client_environ
                return Reading(*await self._sides.of_ours(environ, "read", **order))
            shutil.rmtree(self._cluster.directory / "cache", ignore_errors=True)
            return Reading(*await self._sides.in_job(self._client, "read", **order))

        return turn

    async def peers(self, wanted: Iterable[str], *, from_bucket: bool) -> dict[str, Turn]:
        """Convert the files for each baseline, and return a measuring function for each."""

        async def turn(side: str, place: str) -> Reading:
            order = self._order(side, place, from_bucket, None)
            return Reading(*await self._sides.of_peer("read", **order))

        return {
            side: partial(turn, side, await self._place(PEERS[side].files, from_bucket))
            for side in wanted
        }

    async def versions(self) -> dict[str, str]:
        """Return the versions of the installed baselines."""
        installed: dict[str, str] = await self._sides.of_peer("versions")
        return installed

    async def _place(self, kind: str, from_bucket: bool) -> str:
        directory = await self._sides.files_of(kind)
        return await self._bucket.holding(directory) if from_bucket else str(directory)

    def _order(
        self, side: str, place: str, from_bucket: bool, node: int | None
    ) -> dict[str, object]:
        return {
            "side": side,
            "place": place,
            "cache": str(self._sides.scratch / "cache"),
            "from_bucket": from_bucket,
            "samples": self._samples,
            "node": node,
        }


@asynccontextmanager
async def _stage(bench: Bench[Scale], samples: int | None) -> AsyncIterator[Stage]:
    async with bucket_at(bench.directory) as bucket:
        sides, directory = Sides(bench, bucket.endpoint), bench.directory / "ours"
        flags = ["--data-cache-dir", str(directory / "cache")]
        cluster = LocalCluster(directory, nodes=1, slots=1, arguments=flags, environ=sides.environ)
        async with cluster, cluster.client() as client:
            await until_warm(cluster)
            yield Stage(sides, bucket, cluster, client, samples)


async def epoch(bench: Bench[Scale]) -> list[Row]:
    """Measure an epoch from the page cache for all loaders, and from S3 with cold caches for DistroML and litdata."""
    corpus, wanted = bench.scale.corpus, [side for side in PEERS if side != SMALL_LITDATA]
    async with _stage(bench, corpus.samples) as stage:
        versions = await stage.versions()
        turns = {side: await stage.ours(side, from_bucket=False, in_job=False) for side in OURS}
        turns |= await stage.peers(filter(versions.__contains__, wanted), from_bucket=False)
        turns[FROM_S3] = await stage.ours("jsonl", from_bucket=True, in_job=True)
        remote = await stage.peers(versions.keys() & {START_PEER}, from_bucket=True)
        turns |= {f"{side} from S3": turn for side, turn in remote.items()}
        readings = await _in_turns(bench, turns)
    return epoch_rows(readings, f"{corpus}, batches of {BATCH}; {_about(versions, wanted)}")


def epoch_rows(taken: Taken, note: str) -> list[Row]:
    """Compare each format with the fastest baseline that shuffles comparably, then JSON Lines with every baseline."""
    rates = {
        side: [reading.samples / reading.cpu_s for reading in runs] for side, runs in taken.items()
    }
    groups = {
        side: median([reading.groups_per_batch for reading in runs]) for side, runs in taken.items()
    }
    peers = [side for side in PEERS if side in taken]

    def row(what: str, side: str, peer: str, aim: Aim | None = None, note: str = "") -> Row:
        return compare(
            f"{what}: {side} ({groups[side]:.0f} groups)",
            "1/s",
            "higher",
            ours=rates[side],
            peer_name=f"{peer} ({groups[peer]:.0f} groups)" if peer in taken else "not measured",
            peer=rates.get(peer, []),
            aim=aim,
            note=note,
        )

    rows: list[Row] = []
    for side in OURS:
        as_well = [peer for peer in peers if groups[peer] >= AS_WELL * groups[side]]
        fastest = max(as_well, key=lambda peer: median(rates[peer]), default="")
        rows.append(
            row("samples per processor second", side, fastest, SPEED_AIM, "" if rows else note)
        )
    rows.append(row("beside the format's own reader", "tar", WEBDATASET, OWN_READER_AIM))
    rows += [row("beside each peer", "jsonl", peer) for peer in peers]
    return [*rows, row("with the node", FROM_S3, f"{START_PEER} from S3")]


async def first_batch(bench: Bench[Scale]) -> list[Row]:
    """Measure the time to the first batch from S3, with cold caches."""
    wanted = [side for side, loader in PEERS.items() if loader.bucket_modules]
    async with _stage(bench, None) as stage:
        versions = await stage.versions()
        ours = {
            f"{side}, {where}": await stage.ours(side, from_bucket=True, in_job=in_job)
            for where, in_job in (("plain loop", False), ("in a job", True))
            for side in OURS
        }
        peers = await stage.peers(filter(versions.__contains__, wanted), from_bucket=True)
        readings = await _in_turns(bench, ours | peers)

    def row(what: str, side: str, peer: str, aim: Aim | None = None, note: str = "") -> Row:
        return compare(
            f"{what}: {side}",
            "ms",
            "lower",
            ours=[reading.wall_s * 1000 for reading in readings[side]],
            peer_name=peer if peer in peers else "not measured",
            peer=[reading.wall_s * 1000 for reading in readings.get(peer, ())],
            aim=aim,
            note=note,
        )

    first, note = next(iter(ours)), _about(versions, wanted)
    rows = [
        row("first batch from S3", side, START_PEER, START_AIM, note if side == first else "")
        for side in ours
    ]
    return rows + [row("beside each peer", first, peer) for peer in peers if peer != START_PEER]


async def _in_turns(bench: Bench[Scale], turns: Mapping[str, Turn]) -> Taken:
    readings: dict[str, list[Reading]] = defaultdict(list)
    for number in range(bench.scale.rounds):
        for side in in_turn(list(turns), number):
            readings[side].append(reading := await turns[side]())
            bench.say(f"round {number + 1}, {side}: {reading.wall_s:.2f} s, {reading.cpu_s:.2f} s of CPU time")  # fmt: skip
    return readings


def _about(versions: Mapping[str, str], wanted: Iterable[str]) -> str:
    """Describe the measured library versions and the missing baselines."""
    libraries = sorted(
        {f"{PEERS[side].modules[0]} {version}" for side, version in versions.items()}
    )
    missing = "; ".join(side for side in wanted if side not in versions)
    return ", ".join(libraries) + (f". Not measured: {missing} ({HOW_TO_GET})" if missing else "")
