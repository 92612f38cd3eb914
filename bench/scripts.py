"""Benchmark of user scripts: recovery from a kill, startup time, and the cost of uploading code.

The same script of four ranks runs on three real nodes and under ``torchrun --standalone``, in turns.
"""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import aiohttp

from bench import ours
from bench.launchers import Launch, by_launcher, by_torchrun, by_us
from bench.live_job import WORKERS, cluster_at
from bench.parts import Bench, Part, Say, run_parts
from bench.table import Aim, Row, alone, compare, median
from distroml.client.code.package import pack
from distroml.local_cluster import LocalCluster
from distroml.model import trees

ROUNDS, QUICK_ROUNDS = 5, 1
FILES, FILES_PER_FOLDER, FILE_BYTES = 1000, 20, 8 * 1024
PEER = "torchrun"
RECOVERY_AIMS = {"standby": Aim("ratio", ">=", 10), "cold": None, "elastic": Aim("ratio", ">=", 20)}
LAUNCHERS = ("distroml.launcher", "torch.distributed.run")
START_AIM = Aim("ratio", ">=", 1)


async def kill(bench: Bench[int]) -> list[Row]:
    """Measure recovery from a killed rank with standby processes, without them, and with ``distroml.elastic``."""
    times = await _in_turns(bench, [*RECOVERY_AIMS, PEER], Launch.recovery_s)
    return [
        compare(
            f"kill -9 of 1 of {WORKERS} ranks to the next step: {side}",
            "s",
            "lower",
            ours=times[side],
            peer_name="torchrun, restarting",
            peer=times[PEER],
            aim=aim,
        )
        for side, aim in RECOVERY_AIMS.items()
    ]


async def start(bench: Bench[int]) -> list[Row]:
    """Compare the time to the first step, from uploading code to running nodes and from launching torchrun."""
    times = await _in_turns(bench, ["standby", PEER], Launch.first_step_s)
    what, peer = f"submit to first step, {WORKERS} ranks", "torchrun --standalone"
    own = times["standby"]
    return [compare(what, "s", "lower", ours=own, peer_name=peer, peer=times[PEER], aim=START_AIM)]


async def launcher(bench: Bench[int]) -> list[Row]:
    """Measure how much later the first step comes under ``distroml-run`` than under torchrun."""
    times: dict[str, list[float]] = {side: [] for side in LAUNCHERS}
    for number in range(bench.scale):
        for side in reversed(LAUNCHERS) if number % 2 else LAUNCHERS:
            place = bench.directory / f"{side}-{number}"
            place.mkdir(parents=True)
            async with by_launcher(side, place) as launch:
                times[side].append(await launch.first_step_s())
            bench.say(f"round {number + 1}, {side}: {times[side][-1]:.2f} s")
    own, peer = times.values()
    return [
        alone(
            f"distroml-run to first step, {WORKERS} ranks: later than torchrun",
            [own_s - peer_s for own_s, peer_s in zip(own, peer, strict=True)],
            aim=Aim("ours", "<=", 2),
            note=f"{median(own):.2f} s beside {median(peer):.2f} s",
        )
    ]


async def resubmit(bench: Bench[int]) -> list[Row]:
    """Compare resubmitting code that the cluster already has with a submit without code."""
    code = _project(bench.directory / "code")
    again, bare, wanted = [], [], []
    async with cluster_at(bench.directory) as cluster:
        first_s = await _submit_s(cluster, code)
        for number in range(bench.scale):
            bench.say(f"resubmit: round {number + 1}")
            wanted.append(await _files_wanted(cluster, code))
            bare.append(await _submit_s(cluster, None))
            again.append(await _submit_s(cluster, code))
    what = f"second submit of {FILES:,} files"
    return [
        alone(f"first submit of {FILES:,} files", [first_s]),
        alone(f"{what}: files to send", wanted, unit="1", aim=Aim("ours", "<=", 0)),
        alone(
            f"{what}: more than one without code",
            [again_s - bare_s for again_s, bare_s in zip(again, bare, strict=True)],
            aim=Aim("ours", "<", 0.3),
            note=f"{median(again):.3f} s beside {median(bare):.3f} s",
        ),
    ]


async def _in_turns(
    bench: Bench[int], sides: Sequence[str], measure: Callable[[Launch], Awaitable[float]]
) -> dict[str, list[float]]:
    """Measure each side in every round, rotating which goes first. Return the seconds by side."""
    times: dict[str, list[float]] = {side: [] for side in sides}
    async with cluster_at(bench.directory) as cluster:
        for number in range(bench.scale):
            turn = number % len(sides)
            for side in (*sides[turn:], *sides[:turn]):
                async with _launch(side, cluster, bench.directory / f"{side}-{number}") as launch:
                    times[side].append(await measure(launch))
                bench.say(f"round {number + 1}, {side}: {times[side][-1]:.2f} s")
    return times


def _launch(side: str, cluster: LocalCluster, place: Path) -> AbstractAsyncContextManager[Launch]:
    place.mkdir()
    if side == PEER:
        return by_torchrun(place)
    if side == "elastic":
        return by_us(cluster, place, "--elastic")
    return by_us(cluster, place, standby=side == "standby")


def _project(folder: Path) -> Path:
    rng = random.Random(0)
    for number in range(FILES):
        file = folder / f"package_{number // FILES_PER_FOLDER}" / f"module_{number}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"# {rng.randbytes(FILE_BYTES // 2).hex()}\n")
    return folder


async def _submit_s(cluster: LocalCluster, code: Path | None) -> float:
    """Return the seconds until a submit is acknowledged, including listing, hashing and uploading its files."""
    async with cluster.client() as client:
        began_s = time.monotonic()
        name = await client.upload_code(code) if code else None
        job = await client.submit({"script": "true", "code": name})
        taken_s = time.monotonic() - began_s
        await client.wait(job["job_id"], ours.RUN_TIMEOUT_S)
    return taken_s


async def _files_wanted(cluster: LocalCluster, code: Path) -> int:
    """Return how many files a node reports as missing, which are exactly those that a client would upload."""
    async with aiohttp.request(
        "POST",
        f"{cluster.urls[0]}/api/code",
        data=trees.encode(pack(code).tree),
        headers={"Content-Type": "application/json"},
        raise_for_status=True,
    ) as response:
        return len((await response.json())["missing"])


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[int]] = {
    "kill": kill,
    "start": start,
    "launcher": launcher,
    "resubmit": resubmit,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    rounds = rounds or (QUICK_ROUNDS if quick else ROUNDS)
    return await run_parts(PARTS, only, rounds, directory, say)
