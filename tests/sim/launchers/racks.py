"""Plays the life of a large run, with lost racks and a failure during each recovery, and counts what each host does.

``python -m tests.sim.launchers --hosts 64,1024`` prints the counts.
"""

from __future__ import annotations

import contextlib
import statistics
from collections import Counter
from dataclasses import dataclass
from unittest import mock

from distroml.model.nodes.locations import Location
from tests.sim.launchers import world
from tests.sim.launchers.run import Play, Violation
from tests.sim.launchers.world import TICK_S, World

RACKS, RANKS, CALM_S = 32, 8, 30.0
COUNTED = ("calls", "answers", "lists of nodes", "file calls")


@dataclass(frozen=True)
class Phase:
    """What the hosts did in one part of a run's life. A voter is any host that voted at some time in it."""

    seconds: float
    voters: list[Counter]
    others: list[Counter]

    def total(self, kind):
        return sum(counts[kind] for counts in (*self.voters, *self.others))

    def __str__(self):
        def figures(kind):
            others = [counts[kind] for counts in self.others] or [0]
            voter = max((counts[kind] for counts in self.voters), default=0)
            return f"{kind} {statistics.median(others):g} ({max(others)}; {voter})"

        return f"{self.seconds:g} s, " + ", ".join(map(figures, (*COUNTED, "connections")))


class LargeRun:
    """A run with the default timeouts, whose hosts fill ``RACKS`` racks in their order, or else in turn."""

    def __init__(self, hosts, backend="c10d", *, is_labelled=False):
        with mock.patch.object(world, "CONF", "last_call_timeout=30"):
            self.world = World(hosts, backend, f"2:{hosts}", hosts, ranks=RANKS, loss=0)
            for host in self.world.hosts:
                self.world.options_at(host.place)
        self.play, self.phases, self._racks = Play(0, self.world), {}, {}
        for host in self.world.hosts:
            rack = host.place % RACKS if is_labelled else host.place * RACKS // hosts
            self._racks[host.name] = rack
            host.location = Location(rack=f"r{rack}" * is_labelled)

    def live(self):
        """Play all phases, and return them by name."""
        with self.world.virtual_time():
            with self._phase("start"):
                for host in self.world.hosts:
                    self.play.after(self.play.random.uniform(0, 5), self.world.start, host)
                self._settle()
            job = self.world.training()[0][0].job
            self.play.first_job = job
            with self._phase("calm"):
                self._pass(CALM_S)
            if len({self._racks[host.name] for host in self._voting()}) < 5:
                raise Violation(f"voters share a rack: {[host.name for host in self._voting()]}")
            with self._phase("the endpoint's rack loses power, and the leader's meanwhile"):
                self._lose_racks([self.world.endpoint], is_silent=True)
                self._pass(self.world.options.node_timeout_s + 1)
                self._lose_racks([self._leader()], is_silent=True)
                self._settle()
            if self.world.launchers()[0].status.run.revivals:
                raise Violation("two racks have taken the quorum with them")
            with self._phase("all voters' racks are killed, and the heir's meanwhile"):
                self._lose_racks(self._voting())
                self.play.until("a revival", self._heirs)
                self._lose_racks(self._heirs())
                self._settle()
            with self._phase("all but two hosts are killed"):
                voters = self._voting()
                staying = [one.host for one in self.world.launchers() if one.host not in voters]
                self._lose(set(self._racks) - {staying[1].name, staying[-1].name})
                self._settle()
            if self.world.training()[0][0].job.key != job.key:
                raise Violation("the job began again")
        return self.phases

    def end(self):
        """Play the start and a Ctrl-C, and return the phase of the latter."""
        with self.world.virtual_time():
            for host in self.world.hosts:
                self.world.start(host)
            self._settle()
            with self._phase("Ctrl-C"):
                next(one for one in self.world.launchers() if not one.status.votes).interrupt()
                self.play.until("the end on all hosts", lambda: not self.world.launchers())
        return self.phases

    @contextlib.contextmanager
    def _phase(self, name):
        began_s = self.world.now
        for one in self.world.by_name.values():
            one.counts.clear()
        yield
        active = [one for one in self.world.by_name.values() if one.counts]
        voters = {name for cluster in self.world.clusters.values() for name in cluster.voted}
        self.phases[name] = Phase(
            self.world.now - began_s,
            [one.counts.copy() for one in active if one.name in voters],
            [one.counts.copy() for one in active if one.name not in voters],
        )

    def _pass(self, seconds):
        for _ in range(int(seconds / TICK_S)):
            self.play.tick()

    def _settle(self):
        """Wait until all hosts are in one cluster that trains, and know all its voters."""

        def is_settled():
            launchers = self.world.launchers()
            voters = min(5, len(launchers) - 1 | 1)
            is_known = all(
                one.status.run and len(one.status.run.voters) == voters for one in launchers
            )
            return is_known and self.play.is_settled() and len(self._voting()) == voters

        self.play.until("the recovery", is_settled, limit_s=240)

    def _cluster(self):
        return self.world.clusters[self.world.launchers()[-1].cluster_id]

    def _voting(self):
        voters = [self.world.by_name[name] for name in sorted(self._cluster().voters)]
        return [one.host for one in voters if one.is_running]

    def _leader(self):
        return self.world.by_name[self._cluster().leader].host

    def _heirs(self):
        runs = ((one, one.status.run) for one in self.world.launchers())
        return [one.host for one, run in runs if run.revivals and one.status.votes and one.has_leader and len(one.voters) > 1][:1]  # fmt: skip

    def _lose_racks(self, hosts, *, is_silent=False):
        racks = {self._racks[host.name] for host in hosts}
        self._lose({name for name, rack in self._racks.items() if rack in racks}, is_silent)

    def _lose(self, names, is_silent=False):
        self.world.note(f"FAULT {'power' if is_silent else 'kill'}: {len(names)} hosts")
        for host in self.world.hosts:
            if host.name in names and host.launcher:
                self.world.kill(host, closes_connections=not is_silent)
                host.is_on = not is_silent
