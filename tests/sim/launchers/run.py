"""Draws a launch line and faults from a seed, plays them, and checks the launchers' promises after every tick."""

from __future__ import annotations

import random

from tests.sim.launchers.world import TICK_S, Host, World

NNODES = ("1", "2", "2", "3", "4", "1:2", "1:3", "2:3", "2:5", "2:7", "3:8")
FAULTS = (
    "kill",
    "terminate",
    "remove",
    "power",
    "outage",
    "pause",
    "presumed dead",
    "twin",
    "other job",
)
FAULTS_S, CALM_S, MERGE_S = 30.0, 90.0, 12.0


class Violation(Exception):
    """A promise was broken."""


class Play:
    """One seed's schedule. The play is also the scheduler, which replaces hosts and restarts launchers."""

    def __init__(self, seed, world=None):
        self.random = draw = random.Random(seed)
        nnodes = draw.choice(NNODES)
        count = int(nnodes.rpartition(":")[2]) + draw.choice((0, 0, 1, 2))
        backend = draw.choice(("static", "c10d"))
        self.world = world or World(seed, backend, nnodes, count)
        self.kinds = draw.sample(FAULTS, draw.randint(1, 3))
        self.later, self.struck = [], set()
        self.count = len(self.world.hosts)
        self.first_job = None
        self.is_job_known = True
        """Whether some launcher has had the job's state at all times, and could be found by newcomers."""
        self.replaced_the_living = False
        self.twice_since_s, self.faults_ended_s = None, 0.0

    def run(self):
        world = self.world
        with world.virtual_time():
            for host in world.hosts:
                self.after(self.random.uniform(0, 3), world.start, host)
            self.until("the first start", self.is_settled)
            self.first_job = world.training()[0][0].job
            for _ in range(self.random.randint(1, 4)):
                self.after(
                    self.random.uniform(0, FAULTS_S), self.strike, self.random.choice(self.kinds)
                )
            while self.later:
                self.tick()
            self.until("the recovery", self.is_settled, restarts=True)
            self.check_outcome()
            self.check_ending()

    def after(self, delay_s, action, *arguments):
        self.later.append((self.world.now + delay_s, action, arguments))

    def until(self, what, condition, *, restarts=False, limit_s=CALM_S):
        for _ in range(int(limit_s / TICK_S)):
            if condition():
                return
            if restarts:
                self.restart_launchers()
            self.tick()
        waits = {one.name: one.state.waits_for for one in self.world.launchers()[:12]}
        raise Violation(f"{what} did not happen; the launchers wait for {waits}")

    def is_settled(self):
        launchers = [one for one in self.world.launchers() if one.argument == "old"]
        is_joined = all(one.has_leader and one.job for one in launchers)
        is_united = len({one.cluster_id for one in launchers}) == 1
        places = [one.host.place for one in launchers]
        is_unique = self.world.options.node_rank is None or len(set(places)) == len(places)
        return not self.later and is_joined and is_united and is_unique and self.world.training()

    def restart_launchers(self):
        """Start a launcher in each place that has none, and end the other job's."""
        world = self.world
        for host in world.hosts:
            if host.launcher and host.launcher.argument != "old":
                world.kill(host)
        for place in range(self.count):
            hosts = [host for host in world.hosts if host.place == place and host.is_on]
            if not any(host.launcher for host in hosts):
                world.start(world.endpoint if place == 0 else hosts[-1])
        if (
            not world.endpoint.launcher
        ):  # it has left the node rank to the host that it was to replace
            world.endpoint = next(one.host for one in world.launchers() if one.host.place == 0)

    def tick(self):
        world = self.world
        due = [entry for entry in self.later if entry[0] <= world.now]
        self.later = [entry for entry in self.later if entry[0] > world.now]
        for _, action, arguments in due:
            action(*arguments)
        world.tick()
        if self.later or due:
            self.faults_ended_s = world.now
        self.check_tick()

    def strike(self, kind):
        world, draw = self.world, self.random
        hosts = [
            host for host in world.hosts if host.launcher and not host.side and not host.is_paused
        ]
        # The first hosts of a run may differ in their commands, so only a run that exists tells another job apart.
        if not hosts or (kind == "other job" and not world.training()):
            return
        victims = draw.sample(hosts, min(len(hosts), draw.choice((1, 1, 1, 2, 3, 5))))
        world.note(f"FAULT {kind}: {[host.name for host in victims]}")
        self.struck.add(kind)
        lasts_s, side = draw.choice((1, 3, 5, 8, 20)), draw.choice(world.SIDES[1:])
        for host in victims:
            if kind == "kill":
                world.kill(host)
                self.after(lasts_s, self.restart, host)
            elif kind == "terminate":
                host.launcher.terminate()
                self.after(lasts_s + 3, self.restart, host)
            elif kind in ("remove", "power"):
                world.kill(host, closes_connections=kind == "remove")
                host.is_on = False
                self.after(lasts_s, self.replace, host)
            elif kind == "pause":
                host.is_paused = True
                self.after(lasts_s, setattr, host, "is_paused", False)
            elif kind in ("outage", "presumed dead"):
                host.side = side
                self.after(lasts_s, setattr, host, "side", 0)
                if kind == "presumed dead":
                    self.replaced_the_living = True
                    self.after(lasts_s / 2, self.replace, host)
            elif host.place and (kind == "other job" or world.options.node_rank is not None):
                self.replaced_the_living |= kind == "twin"
                self.replace(host, "old" if kind == "twin" else "other")

    def restart(self, host):
        if host.is_on and not host.launcher:
            self.world.start(host)

    def replace(self, old, argument="old"):
        world = self.world
        name = (
            old.name if not old.is_on and self.random.random() < 0.5 else f"n{world.next_number()}"
        )
        world.hosts.append(new := Host(name, old.place))
        world.start(new, argument)
        if new.place == 0:
            self.after(self.random.choice((0, 0, 2, 10)), setattr, world, "endpoint", new)

    def check_tick(self):
        world = self.world
        groups = world.training()
        for group in groups:
            if len({one.argument for one in group}) > 1:
                raise Violation(f"two commands train together: {[one.name for one in group]}")
            places = [one.status.peer.node_rank for one in group]
            if None not in places and len(set(places)) < len(places):
                raise Violation(f"one node rank trains twice: {[one.name for one in group]}")
        if self.first_job:
            keys = {one.job.key for one in world.launchers() if one.job and one.exits_s is None}
            self.is_job_known &= self.first_job.key in keys
        if len(groups) < 2:
            self.twice_since_s = None
            return
        self.twice_since_s = self.twice_since_s or world.now
        names = [[one.name for one in group] for group in groups]
        is_one_job = len({group[0].job.key for group in groups}) < len(groups)
        if is_one_job and not self.replaced_the_living and world.now > self.twice_since_s:
            raise Violation(f"one job trains twice: {names}")
        if world.now - max(self.twice_since_s, self.faults_ended_s) > MERGE_S:
            raise Violation(f"two runs go on although they can meet: {names}")

    def check_outcome(self):
        options, job = self.world.options, self.world.training()[0][0].job
        if self.is_job_known and job.key != self.first_job.key:
            raise Violation("the job began again although a launcher had its state")
        # A run that lacks a host gives way if its remaining ones are started with another command.
        is_harmless = self.struck <= {"outage", "pause"} or self.struck == {"other job"}
        gains_nothing = self.count == options.fewest and is_harmless
        if gains_nothing and job != self.first_job:
            raise Violation(f"the ranks restarted although nothing could be gained: {job}")

    def check_ending(self):
        world = self.world
        for _ in range(4):
            self.tick()
        self.until("a calm run", self.is_settled, restarts=True)
        old = [one for one in world.launchers() if one.argument == "old"]
        world.note("FAULT Ctrl-C")
        self.random.choice(world.training()[0]).interrupt()
        self.until("the end on all hosts", lambda: not any(one.is_running for one in old))
        if any(one.argument == "old" for one in world.launchers()):
            raise Violation("a launcher outlived Ctrl-C")


def violation_of(seed):
    """Return the story of a seed that breaks a promise, or an empty string."""
    play = Play(seed)
    try:
        play.run()
    except Violation as violation:
        return "\n".join([f"seed {seed}: {violation}", *play.world.story])
    return ""
