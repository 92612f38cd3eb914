"""What a pass of the scheduler keeps of the free slots decides as a new look at all nodes would."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from distroml.model import Member
from distroml.model.nodes.locations import TIERS, Location
from distroml.runtime.coordinator.scheduling.placement import Request, place, without
from distroml.runtime.coordinator.scheduling.scheduler import schedule
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest

SEEDS = range(60)


def some_hosts(chance: random.Random) -> list[Host]:
    """Racks and switches cut across each other, and some nodes lack a label."""
    return [
        Host(
            node=f"n{number}",
            incarnation=number,
            slots=6,
            free=chance.randint(0, 6),
            ready=chance.random() < 0.8,
            closed=chance.random() < 0.1,
            location=Location(*(chance.choice(names) for names in ("ew", [*"abc", ""], "stu"))),
        )
        for number in range(40)
    ]


def some_job(chance: random.Random, index: int, hosts: list[Host]) -> Request:
    workers, (pack, spread) = chance.randint(1, 12), chance.sample([*TIERS, "", ""], 2)
    wish = TopologyRequest(
        pack=pack, spread=spread, required=chance.random() < 0.3, half=(workers + 1) // 2
    )
    stayed = chance.sample(hosts, min(workers, chance.choice([0, 0, 3])))
    return Request(
        job_id=f"job-{index}",
        workers=workers,
        fewest=1,
        priority=-index,
        submit_index=index,
        wish=wish if pack or spread else None,
        recovering=bool(stayed),
        survivors=tuple(Member(at, 0, one.node, one.incarnation) for at, one in enumerate(stayed)),
        barred=frozenset(one.node for one in hosts[: chance.choice([0, 10])]),
    )


@pytest.mark.parametrize("seed", SEEDS)
def test_a_pass_places_each_job_as_it_would_alone_in_what_the_others_have_left(seed: int) -> None:
    chance = random.Random(seed)
    hosts = some_hosts(chance)
    jobs = [some_job(chance, index, hosts) for index in range(25)]
    plan, left = schedule(jobs, hosts), {host.node: host for host in hosts}
    assert len(plan.placements) > 10
    for job in jobs:
        if job.job_id in plan.waiting:
            return  # it keeps nodes from those behind it
        alone = schedule([job], left.values()).placements[job.job_id]
        assert plan.placements[job.job_id] == alone
        left = without(left, alone.members)
    assert plan.left == left


@pytest.mark.parametrize("seed", SEEDS)
def test_the_order_of_the_hosts_decides_nothing(seed: int) -> None:
    chance = random.Random(seed)
    hosts = some_hosts(chance)
    job = replace(some_job(chance, 0, hosts), wish=TopologyRequest(pack="rack", half=6))
    assert place(job, hosts) == place(job, chance.sample(hosts, len(hosts)))
