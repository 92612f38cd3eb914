"""CPU time of one pass of the scheduler over 10,000 slots: 1,250 nodes of 8, in 2 zones, 10 switches and 79 racks."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bench.parts import Bench, Part, Say, run_parts
from bench.processes import Broken
from bench.table import Aim, Row, compare
from distroml.model.nodes.locations import Location
from distroml.runtime.coordinator.scheduling.backfill import Tenure
from distroml.runtime.coordinator.scheduling.placement import Request
from distroml.runtime.coordinator.scheduling.scheduler import Schedule, schedule
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest

OPTIONS = frozenset({"rounds"})
NODES, SLOTS = 1250, 8
NODES_PER_RACK, RACKS_PER_SWITCH, SWITCHES_PER_ZONE = 16, 8, 5
AIM = Aim("ours", "<=", 50)
HOUR_S = 3600.0


class Case(Struct, frozen=True):
    quantity: str
    decide: Callable[[], Schedule]
    ranks: int
    """The number of ranks that the scheduler must place."""


def cluster() -> list[Host]:
    """Return the simulated hosts, sorted by name. Hosts with adjacent names are in different racks."""
    hosts = []
    for number in range(NODES):
        rack = number // NODES_PER_RACK
        switch = rack // RACKS_PER_SWITCH
        location = Location(f"z{switch // SWITCHES_PER_ZONE}", f"r{rack}", f"s{switch}")
        name = f"n{number % NODES_PER_RACK:02d}-{rack}"
        hosts.append(Host(node=name, incarnation=1, slots=SLOTS, free=SLOTS, location=location))
    return sorted(hosts, key=lambda host: host.node)


def jobs(count: int, workers: int, wish: TopologyRequest | None = None) -> list[Request]:
    return [
        Request(job_id=f"job-{index}", workers=workers, priority=0, submit_index=index, wish=wish)
        for index in range(count)
    ]


def _filling(count: int) -> list[Case]:
    hosts, workers = cluster(), NODES * SLOTS // count
    half = (workers + 1) // 2
    plain = [replace(host, location=Location()) for host in hosts]
    kinds = [
        ("without labels", plain, None),
        ("asking for nothing", hosts, None),
        ("packed by rack", hosts, TopologyRequest(pack="rack", half=half)),
        ("spread over racks", hosts, TopologyRequest(spread="rack", half=half)),
    ]
    return [
        Case(
            f"{count:,} jobs of {workers:,}, {name}",
            partial(schedule, jobs(count, workers, wish), nodes),
            count * workers,
        )
        for name, nodes, wish in kinds
    ]


def _one_job() -> list[Case]:
    hosts = cluster()
    wishes = {
        "behind one switch": TopologyRequest(pack="switch", required=True, half=512),
        "in one zone, over its racks": TopologyRequest(
            pack="zone", spread="rack", required=True, half=512
        ),
    }
    cases = []
    for name, wish in wishes.items():
        (job,) = jobs(1, 1024, wish)
        cases.append(Case(f"a job of 1,024 {name}", partial(schedule, [job], hosts), 1024))
    ranks = schedule([job], hosts).placements[job.job_id].members
    lost = next(host.location for host in hosts if host.node == ranks[0].node)
    left = {host.node: host for host in hosts if host.location != lost}
    recovering = replace(
        job, recovering=True, survivors=tuple(member for member in ranks if member.node in left)
    )
    return [
        *cases,
        Case(
            "the same after the loss of a rack",
            partial(schedule, [recovering], left.values()),
            1024,
        ),
    ]


def _backfill() -> list[Case]:
    """Build a case in which a job of 1,024 ranks waits, and 10 of the 500 behind it are short enough to backfill."""
    hosts, idle = cluster(), 50
    tenures = [
        Tenure(
            project="default", priority=0, nodes=[host.node] * SLOTS, gpus=(), left_s=HOUR_S + at
        )
        for at, host in enumerate(hosts[idle:])
    ]
    hosts[idle:] = [replace(host, free=0) for host in hosts[idle:]]
    large, *small = jobs(501, SLOTS)
    queue = [
        replace(large, workers=1024),
        *(
            replace(job, backfill_s=HOUR_S * (2 if at % 50 else 0.5))
            for at, job in enumerate(small)
        ),
    ]
    decide = partial(schedule, queue, hosts, tenures=tenures)
    return [Case("10 of 500 jobs backfilled beside 1,200 running ones", decide, 10 * SLOTS)]


async def _rows(cases: Callable[[], list[Case]], aim: Aim | None, bench: Bench[int]) -> list[Row]:
    rows = []
    for case in cases():
        bench.say(case.quantity)
        times_ms = []
        for _ in range(bench.scale):
            began_s = time.process_time()
            plan = case.decide()
            times_ms.append(1000 * (time.process_time() - began_s))
            if (
                placed := sum(len(placement.members) for placement in plan.placements.values())
            ) != case.ranks:
                raise Broken(f"{case.quantity}: {placed} ranks were placed, not {case.ranks}")
        rows.append(
            compare(case.quantity, "ms", "lower", ours=times_ms, peer_name="", peer=[], aim=aim)
        )
    return rows


PARTS: dict[str, Part[int]] = {
    "fill": partial(_rows, partial(_filling, 10), AIM),
    "job": partial(_rows, _one_job, AIM),
    "backfill": partial(_rows, _backfill, AIM),
    "many": partial(_rows, partial(_filling, 100), AIM),
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    return await run_parts(PARTS, only, rounds or (1 if quick else 9), directory, say)
