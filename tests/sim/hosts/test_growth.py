"""What a run costs each host does not grow with the square of the hosts, and only the voters' cost with their number."""

from __future__ import annotations

import pytest

from distroml.runtime.coordinator.lifecycle.planned.room import PREPARATION_S
from distroml.spec import MAX_HOSTS, MAX_SCRIPT_RANKS
from tests.sim.hosts.host import SLOTS
from tests.sim.hosts.phases import SPARES, costs
from tests.sim.hosts.run import Run, name_of

FEW = 64
SLACK = 1.5
"""Both sizes have about the same pace, so a phase's counts depend on which rounds fall into it. The hosts differ 13-fold."""
STEADY = ("calm", "stall", "notice for all")
LEARNED_PER_HOST_BYTES = 1500
"""What a learner is sent about each other host in a start: its registration, its slots and its ranks' addresses."""
MET_PER_HOST_BYTES = 300
"""The same in two generations of a recovery, which are only the addresses."""


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_a_thousand_hosts_against_a_few() -> None:
    hosts, few = 1024, costs(FEW)
    growth = (hosts + SPARES) / (FEW + SPARES)
    for phase, cost in costs(hosts).items():
        small = few[phase]
        longer = SLACK * max(1.0, cost.seconds / small.seconds)
        news_bytes = (
            0
            if phase in STEADY
            else hosts * (LEARNED_PER_HOST_BYTES if phase == "start" else MET_PER_HOST_BYTES)
        )
        assert cost.learner["connections"] <= small.learner["connections"], phase
        assert cost.learner["probes"] <= FEW, "the first nodes also probe each other"
        assert cost.learner["frames"] <= longer * small.learner["frames"], phase
        assert cost.learner["bytes"] <= longer * small.learner["bytes"] + news_bytes, phase
        assert cost.learner["reports"] <= 16, phase
        assert cost.voter["frames"] <= growth * longer * small.voter["frames"], phase
        assert cost.voter["bytes"] <= growth * longer * small.voter["bytes"] + hosts * news_bytes, (
            phase
        )


@pytest.mark.integration
def test_a_run_far_below_its_maximum_starts_recovers_and_grows() -> None:
    """Its learners get neither each other's reports nor each other's probes, and a firewall is found nevertheless."""
    with Run(20).running() as run:
        run.firewalled.add(blocked := name_of(19))
        run.start(20)
        run.world.run(1.5)
        run.submit(workers=MAX_SCRIPT_RANKS, min_workers=SLOTS, nodes=MAX_HOSTS)
        run.until_training()
        assert {*run.working()} == {*run.hosts.values()} - {run.hosts[blocked]}
        run.lose([next(host for host in run.working()[1:] if not host.votes)])
        run.until_formed()
        run.until_training()
        began_s = run.now()
        run.start(2)
        run.until(lambda: len(run.working()) == 20, "the growth")
        assert run.now() - began_s < PREPARATION_S / 2, "it waits only for hosts that can join"
        run.until_training()
        calm = run.cost_of(lambda: run.world.run(1.5))
        assert calm.learner["reports"] <= len(run.voters) + 2
        assert all(
            host.summaries.received["job-1"].protection for host in run.working() if not host.votes
        )
