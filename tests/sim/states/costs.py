"""Counts the file calls in each phase of a directory's life."""

from __future__ import annotations

import statistics
from typing import NamedTuple

from distroml.runtime.checkpoint.kept.format import PACKS
from tests.sim.states.hosts import Host, Run, simulated

IDLE_S = 60.0
RACK = 32
LAYOUTS = {"sharded": 2, "replicated": 64}
"""The number of each rank's changing tensors."""


class Cost(NamedTuple):
    """The calls of a phase. A listed entry, or one in a deleted folder, counts as a call."""

    median: int
    other: int
    """The most of a host that was not the owner."""
    owner: int
    took_s: float
    """The virtual time until the phase ends, or until its state is recorded as whole."""
    pack_writes: int
    """The most writes of one pack."""
    name_writes: int
    """The most attempts to write one name within a second."""


def measure(hosts, layout, ranks=8):
    """Return the cost of each phase."""
    costs, shape = {}, (hosts, ranks, hosts if layout == "replicated" else 1, LAYOUTS[layout])
    with simulated(reads_in_a_row=32) as world:

        def phase(name, run, work):
            began_s, owners = world.clock.now_s, set()
            world.store.writes.clear()
            for host in run.hosts:
                host.counts.clear()
                host.on_call = lambda kind, path, host=host: host.is_owner and owners.add(host)
            work()
            owners.update(run.owners)
            calls = {host: host.counts.total() for host in run.hosts if not host.is_lost}
            writes = world.store.writes
            costs[name] = Cost(
                round(statistics.median(calls.values())),
                max(calls[host] for host in calls.keys() - owners),
                max(calls[host] for host in calls.keys() & owners),
                writes.get("runs/saved.json", [world.clock.now_s])[0] - began_s,
                max((len(writes[path]) for path in writes if path.startswith(PACKS)), default=0),
                max(sum(at <= other < at + 1 for other in times) for times in writes.values() for at in times),
            )  # fmt: skip

        run = Run(world, *shape)
        phase("start", run, lambda: run.all(Host.start))
        phase("idle minute", run, lambda: world.clock.sleep(IDLE_S))
        phase("first save", run, lambda: run.save(1))
        run.save(2)
        phase("save and pruning", run, lambda: run.save(3))
        for host in run.hosts[: min(RACK, hosts // 4)]:
            host.lose()
        phase("save without the owner's rack", run, lambda: run.save(4))
        assert run.sound_steps() == [4, 3]
        for host in run.hosts:
            host.lose()
        again = Run(world, *shape)
        phase("start after a killed run", again, lambda: again.all(Host.start))
        assert {host.lease.start.state.name.step for host in again.hosts} == {4}
        assert world.store.probes == 2
    return costs


def table_of(costs):
    lines = [f"{'':32}" + "".join(f"{name:>13}" for name in Cost._fields)]
    lines += (f"{name:32}" + "".join(f"{value:13,.0f}" for value in cost) for name, cost in costs.items())  # fmt: skip
    return "\n".join(lines)
