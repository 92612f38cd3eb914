"""The life of a run, in phases: its start, calm steps, a stall, three recoveries that each fail once more, and a notice."""

from __future__ import annotations

from tests.sim.hosts.host import SLOTS, Host
from tests.sim.hosts.run import RACK, Cost, Run

SPARES = 2 * RACK + 2
CALM_S = 11.0
"""Long enough for all that repeats."""


def costs(hosts: int, seed: int = 1) -> dict[str, Cost]:
    """Print and return the cost of each phase of a run with ranks on this many hosts."""
    found = {}
    with Run(hosts, seed).running() as run:
        phases = {
            "start": lambda: _start(run, hosts),
            "calm": lambda: run.world.run(CALM_S),
            "stall": lambda: _stall(run),
            "rank, then host": lambda: _lose_rank(run),
            "rack, then rank": lambda: _lose_rack(run),
            "leader's rack, then voter": lambda: _lose_leader(run),
            "notice for all": lambda: _give_notice(run),
        }
        for name, phase in phases.items():
            found[name] = run.cost_of(phase)
            print(f"{hosts} hosts, {name}: {found[name]}", flush=True)
            assert len(run.working()) == hosts, run.job.reason
    return found


def _start(run: Run, hosts: int) -> None:
    run.start(hosts + SPARES)
    run.submit(workers=hosts * SLOTS, min_workers=hosts * SLOTS, nodes=hosts)
    run.until_training()
    run.until(lambda: len(run.job.generation.spares) == SPARES * SLOTS, "the spares")
    run.world.run(1.0)


def _stall(run: Run) -> None:
    run.is_stalled = True
    run.world.run(3.0)
    run.is_stalled = False
    assert not run.job.incidents
    steps = {
        summary.step
        for host in run.hosts.values()
        if not host.votes
        for summary in host.summaries.received.values()
    }
    assert steps == {run.step}, "each learner knows how far the run has come"


def _ordinary(run: Run) -> Host:
    """Return a host whose rack has no voter."""
    racks = {host.rack for host in run.hosts.values() if host.votes}
    return next(host for host in run.working() if host.rack not in racks)


def _lose_rank(run: Run) -> None:
    run.kill_rank(victim := _ordinary(run))
    run.until_formed()
    assert run.job.incidents[-1].cause.node == victim.name
    run.lose([victim])
    run.until_training()


def _lose_rack(run: Run) -> None:
    run.lose(run.rack_of(_ordinary(run)), silently=True)
    run.until_formed()
    run.kill_rank(run.working()[-1])
    run.until_training()


def _lose_leader(run: Run) -> None:
    run.lose(run.rack_of(run.leader))
    run.until_formed()
    voter = next(host for host in run.working() if host.votes and not host.raft.is_leader)
    run.lose([voter])
    run.until_training()
    leader = run.leader
    leader.loop.enter(
        leader.loop.create_task, leader.raft.change_voters(voter.name, votes=False, timeout_s=5.0)
    )
    run.until(
        lambda: all(host.links.membership.voters for host in run.hosts.values()),
        "the change of voters",
    )


def _give_notice(run: Run) -> None:
    first = run.working()[-1]
    for host in run.hosts.values():
        host.notice_at_s = run.now() + (60 if host is first else 120)
    run.world.run(2.0)
    assert all(host.observations.notice_s(first.name) for host in run.working()), (
        "all heed the earliest"
    )
