"""Measures recovery from a killed rank with sharded state, using the job and cluster of ``bench.recovery``."""

from __future__ import annotations

import random
import signal

from msgspec.structs import replace

from bench import live_job, torchft, torchrun
from bench.live_job import WORKERS, Recovery
from bench.parts import Bench
from bench.recovery import PEER_CHECKPOINT_EVERY, endless, signalling
from bench.strategies.workload import Scale
from bench.table import Aim, Row, alone, compare
from bench.workloads import GLOBAL_BATCH
from distroml.spec.strategies import Distributed, MeshShape

REPLICAS = 2
SIDES = (
    Distributed(),
    Distributed(strategy="zero"),
    Distributed(strategy="fsdp"),
    Distributed(strategy="hsdp", mesh=MeshShape(replica=REPLICAS, shard=WORKERS // REPLICAS)),
)
AIM = Aim("ratio", ">=", 0.667)
"""The target: recovery takes at most 1.5 times as long as with data parallelism."""


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Compare each strategy's recovery with data parallelism, and with torchft's HSDP or else torchrun's FSDP2."""
    by_strategy: dict[str, list[Recovery]] = {}
    async with live_job.cluster_at(bench.directory) as cluster:
        for side in SIDES:
            bench.say(f"kill: {side.strategy}")
            harm = signalling(random.Random(1), signal.SIGKILL)
            async with live_job.training(cluster, replace(endless(), distributed=side)) as job:
                by_strategy[side.strategy] = [
                    await job.recover_from(harm) for _ in range(bench.scale.kills)
                ]
    unsharded = by_strategy.pop("data_parallel")
    rows = [
        compare(
            f"{strategy}: kill to the next step",
            "s",
            "lower",
            ours=[recovery.first_step_s for recovery in recoveries],
            peer_name="our data_parallel",
            peer=[recovery.first_step_s for recovery in unsharded],
            aim=AIM,
        )
        for strategy, recoveries in by_strategy.items()
    ]
    lost = sum(
        recovery.steps_lost for recoveries in by_strategy.values() for recovery in recoveries
    )
    rows.append(alone("steps lost in all these kills", [lost], unit="1", aim=Aim("ours", "<=", 0)))
    if torchft.installed():
        return rows + await _beside_torchft(bench, by_strategy["hsdp"])
    return [*rows, await _beside_torchrun(bench, by_strategy["fsdp"])]


async def _beside_torchft(bench: Bench[Scale], ours: list[Recovery]) -> list[Row]:
    bench.say("kill: torchft's HSDP")
    peer = await torchft.time_to_recover(endless(), bench.directory, shards=WORKERS // REPLICAS)
    return torchft.rows("hsdp: kill", GLOBAL_BATCH // REPLICAS, ours, [peer])


async def _beside_torchrun(bench: Bench[Scale], ours: list[Recovery]) -> Row:
    bench.say("kill: torchrun with FSDP2 and DCP")
    spec = endless(PEER_CHECKPOINT_EVERY)
    return compare(
        "fsdp: kill to the next step, as seen outside",
        "s",
        "lower",
        ours=[recovery.seen_s for recovery in ours],
        peer_name="torchrun, FSDP2, DCP",
        peer=[
            await torchrun.time_to_recover(spec, bench.directory, "bench.strategies.torchrun_fsdp")
        ],
        note=f"a peer that is not back within {torchrun.RECOVERY_TIMEOUT_S:g} s counts as that long; {torchft.HOW_TO_GET}",
    )
