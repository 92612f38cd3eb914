"""Hosts, their network and their launchers, advanced in ticks of virtual time."""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from distroml.errors import Unavailable
from distroml.launcher.cluster import Ended
from distroml.launcher.rendezvous import member, notes, waits
from distroml.launcher.rendezvous.knowledge import RendezvousState
from distroml.launcher.rendezvous.member import Displaced, Member
from distroml.launcher.rendezvous.messages import End, Peer, Status
from distroml.launcher.rendezvous.options import options_of
from distroml.launcher.rendezvous.quorum.labels import labels_of
from distroml.launcher.rendezvous.quorum.voters import before_leaving
from distroml.launcher.rendezvous.transport.calls import VOTER_PAUSE_S
from distroml.launcher.rendezvous.uniqueness import command_of
from distroml.model.nodes.locations import NOWHERE, Location
from distroml.model.nodes.names import private_name
from distroml.spec.frameworks.torchrun import parse
from tests.sim.launchers.cluster import Api, Cluster, Job

TICK_S = 0.5
CONF = "keep_alive_interval=2,last_call_timeout=3,read_timeout=15,join_timeout=1000"
LOSS = 0.03
"""The share of calls that lose their reply."""


@dataclass
class Host:
    name: str
    place: int
    """The host's node rank. The endpoint's name belongs to the host in place 0."""
    side: int = 0
    is_on: bool = True
    is_paused: bool = False
    launcher: Launcher | None = None
    location: Location = NOWHERE


class Launcher:
    """One ``distroml-run``. It plays the calls' thread and the local host for its ``Member``, and counts what they do."""

    def __init__(self, world, host, argument, after=None):
        self.world, self.host, self.argument = world, host, argument
        options = world.options_at(host.place)
        self.name = private_name(host.name, host.place, world.next_number().to_bytes(3))
        peer = Peer(
            name=self.name,
            host=host.name,
            ranks=world.ranks,
            node_rank=options.node_rank,
            started_at=world.now,
            address=host.name,
            location=host.location,
        )
        status = Status(
            peer=peer,
            terms=options.terms,
            command=command_of(["train.py", argument], host.name, b""),
            lost_job=after.lost_job if after else "",
        )
        former, hints = (after.run, after.hints) if after else (None, ())
        self.state = RendezvousState(options, status, former, hints)
        self.member = self.job = self.cluster_id = self.on_news = self.exits_s = None
        self.has_leader = self.is_suspended = False
        self.counts, self.callers = Counter(), set()
        self._lines, self._due_s, self._news = set(), {}, None
        self._cache = notes.VoterCache(Path(host.name), options)
        world.by_name[self.name] = self

    @property
    def status(self):
        return self.state.status

    @cached_property
    def labels(self):
        return labels_of(self.status.peer)

    @property
    def is_running(self):
        return self.host.launcher is self

    @property
    def is_awake(self):
        return self.is_running and not self.host.is_paused

    def knowledge(self):
        return contextlib.nullcontext(self.state)

    def keep(self, status, hints):
        """Write the voter cache, which no launcher reads, as on hosts without a shared home."""
        self.world.writer = self
        self._cache.keep(status)

    def wake(self):
        """Do nothing, since the member is checked in every tick."""

    def note_silence(self):
        """Do nothing, since the ranks have no timeouts."""

    def suspend_ranks(self, is_suspended):
        self.is_suspended = is_suspended

    def restart_node(self, settings):
        run = self.status.run
        self.cluster_id, self.has_leader = settings["cluster_id"], False
        self.voters = voters = {founder.name for founder in run.founders}
        if self.name in voters:
            self.world.clusters.setdefault(self.cluster_id, Cluster(voters, self.job))

    def call_others(self):
        world, state, now = self.world, self.state, self.world.now
        if self.host.place == 0 and not self.status.listens and not self.status.end:
            state.listen(now)
        state.advance(f"run-{world.next_number()}", now, now)
        if state.news != self._news:
            self._news, self._due_s = state.news, {}
        if state.calls_endpoint and now >= self._due_s.get("", 0):
            self._due_s[""] = now + (VOTER_PAUSE_S if self.status.votes else state.pace.pause_s)
            callee = world.endpoint.launcher if world.reaches(self.host, world.endpoint) else None
            self.counts["calls"] += 1
            if callee and callee.status.listens and (reply := self._call(callee)):
                state.endpoint_replied(reply, now)
            else:
                state.endpoint_failed("no answer", now)
        peers = {peer.name: peer for peer in state.contacts(now)}
        for name in self._lines - peers.keys():
            self._close_line(world.by_name[name])
        for peer in peers.values():
            self._attend(peer, world.by_name[peer.name])
        connections = len(peers) + len(self.callers)
        self.counts["connections"] = max(self.counts["connections"], connections)

    def _attend(self, peer, callee):
        world, state, now = self.world, self.state, self.world.now
        if peer.name in self._lines and peer.name in world.hung_up:
            self._close_line(callee)
            state.peer_replied(peer, None, now)
        elif now >= self._due_s.get(peer.name, 0):
            self._due_s[peer.name] = now + state.peer_pause_s
            self.counts["calls"] += 1
            self._close_line(callee)
            if not world.reaches(self.host, callee.host):
                state.peer_was_silent(peer)
            elif not callee.is_running:
                state.peer_replied(peer, None, now)
            elif reply := self._call(callee):
                state.peer_replied(peer, reply, now)
                if self.status.run:
                    self._lines.add(peer.name)
                    callee.callers.add(self.name)

    def _close_line(self, callee):
        self._lines.discard(callee.name)
        callee.callers.discard(self.name)

    def hang_up(self, *, is_seen):
        """Drop the connections of this launcher, which has exited."""
        for callee in [self.world.by_name[name] for name in sorted(self._lines)]:
            self._close_line(callee)
            if is_seen and callee.is_awake:
                callee.state.caller_hung_up(self.status, self.world.now)

    def _call(self, callee):
        callee.counts["answers"] += 1
        reply = callee.state.answer(self.status, self.world.now)
        return None if self.world.random.random() < self.world.loss else reply

    def act(self):
        """Do what the launcher's main thread would do in one tick."""
        if self.status.is_leaving:
            self._leave()
        elif self.exits_s is not None:
            if not self.state.uninformed(self.world.now) or self.world.now > self.exits_s:
                self._exit()
        elif self.status.run is None:
            if self.status.end or self.state.error:
                self._stop(None)
        else:
            try:
                self._act_as_member()
            except (Displaced, Ended, Unavailable) as why:
                self._stop(why)

    def interrupt(self):
        self.state.end(End(1, "Ctrl-C", is_interrupt=True))
        self._stop(None)

    def terminate(self):
        self.state.update(is_leaving=True)
        self.exits_s, self.is_suspended = self.world.now + self.world.random.choice((0, 1, 3)), True

    def _leave(self):
        if self.has_leader:
            cluster = self.world.clusters[self.cluster_id]
            member._apply(Api(self), before_leaving(cluster.voters, cluster.alive, self.name))
        if self.world.now >= self.exits_s:
            self.world.kill(self.host)

    def _act_as_member(self):
        if self.member is None:
            self.member = Member(
                lambda status: {"cluster_id": status.run.cluster_id},
                "",
                self.state.options,
                self,
                self,
                contextlib.ExitStack(),
            )
            self.member.attach(self)
            self.restart_node(self.member.settings)
        cluster = self.world.clusters.get(self.cluster_id)
        if self.has_leader and cluster.job is None and len(cluster.alive) >= self.status.run.hosts:
            cluster.job = Job(self.status.run.job_key)
        self.member.check(Api(self), Api(self).job())

    def _stop(self, why):
        self.world.note(f"{self.name} stops: {why or self.state.error or self.status.end}")
        self._why, self.is_suspended = why, True
        self.exits_s = self.world.now + (
            self.state.options.close_timeout_s if self.status.end else 0
        )

    def _exit(self):
        self.world.kill(self.host)
        if isinstance(self._why, Displaced):
            self.host.launcher = Launcher(self.world, self.host, self.argument, self._why)


class World:
    """The hosts of one launch line."""

    SIDES = (0, 1, 2)

    def __init__(self, seed, backend, nnodes, count, *, ranks=1, words="", loss=LOSS):
        self.random, self.now, self.story = random.Random(seed), 0.0, []
        self.ranks, self.loss, self.writer = ranks, loss, None
        self._words = (
            f"--rdzv-backend {backend} --rdzv-endpoint first --nnodes {nnodes} --rdzv-conf {CONF}"
            f" {words}"
        )
        self._number, self._options = 0, {}
        self.options = self.options_at(0)
        self.hosts = [Host(f"h{place}", place) for place in range(count)]
        self.endpoint = self.hosts[0]
        """The host to which the endpoint's name resolves for the others."""
        self.by_name, self.clusters, self.hung_up = {}, {}, set()
        self.note(f"{backend}, --nnodes {nnodes} {words}, {count} hosts")

    def options_at(self, place):
        if place not in self._options:
            words = [*self._words.split(), "--node-rank", str(place), "train.py"]
            self._options[place] = options_of(parse(words, {}))
        return self._options[place]

    def next_number(self):
        self._number += 1
        return self._number

    def note(self, text):
        self.story.append(f"{self.now:6.1f} {text}")

    def launchers(self):
        return [host.launcher for host in self.hosts if host.launcher]

    def reaches(self, caller, callee):
        return callee.is_on and not callee.is_paused and caller.side == callee.side

    def start(self, host, argument="old"):
        host.launcher = Launcher(self, host, argument)
        self.note(f"{host.launcher.name} starts with {argument}")

    def kill(self, host, *, closes_connections=True):
        """End a host's launcher. Only hosts that reach it see its connections close."""
        if launcher := host.launcher:
            is_seen = closes_connections and all(one.side == host.side for one in self.hosts)
            self.hung_up |= {launcher.name} if is_seen else set()
            host.launcher = None
            launcher.hang_up(is_seen=is_seen)

    def tick(self):
        self.now += TICK_S
        awake = [one for one in self.launchers() if one.is_awake]
        self.random.shuffle(awake)
        for one in awake:
            one.call_others()
        for cluster_id in {
            one.cluster_id: None for one in awake if one.cluster_id in self.clusters
        }:
            self.clusters[cluster_id].turn(self, cluster_id)
        for one in awake:
            one.act()

    def training(self):
        """Return the launchers of each generation whose ranks all run and reach each other."""
        groups = {}
        for one in self.launchers():
            if one.job and one.name in one.job.hosts and one.is_awake and not one.is_suspended:
                groups.setdefault((one.job, one.host.side), []).append(one)
        return [group for (job, _), group in groups.items() if len(group) == len(job.working)]

    def _count_file_call(self, *_, **__):
        self.writer.counts["file calls"] += 1

    @contextlib.contextmanager
    def virtual_time(self):
        """Let the product's waits use this world's clock, and its messages go into the story."""
        clock = SimpleNamespace(monotonic=lambda: self.now)
        with contextlib.ExitStack() as stack:
            for module in (member, waits):
                stack.enter_context(mock.patch.multiple(module, time=clock, say=self.note))
            stack.enter_context(mock.patch.object(member, "tell"))
            files = dict.fromkeys(("make_directory", "write_durably"), self._count_file_call)
            stack.enter_context(mock.patch.multiple(notes, time=clock, **files))
            yield
