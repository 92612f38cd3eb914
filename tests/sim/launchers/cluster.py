"""A model of the private nodes' cluster: a majority of voters decides, and nodes that reach it copy its state."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property

from distroml.errors import Unavailable
from distroml.spec import FEW_HOSTS


@dataclass(frozen=True, eq=False)
class Job:
    key: str
    generation: int = 0
    working: tuple[str, ...] = ()
    """The nodes with ranks, in rank order; empty while the job waits for hosts."""

    @cached_property
    def hosts(self):
        return frozenset(self.working)


@dataclass
class Cluster:
    voters: set[str]
    job: Job | None = None
    heard_s: dict[str, float] = field(default_factory=dict)
    alive: set[str] = field(default_factory=set)
    leader: str = ""
    led_s: float | None = None
    """Since when the cluster has had a leader."""
    voted: set[str] = field(default_factory=set)
    """All nodes that have been voters."""
    listed: list[dict] | None = None
    """The answer to a request for the nodes, until the next turn."""

    def turn(self, world, cluster_id):
        """Elect a leader if possible, and do what its coordinator would."""
        nodes = [one for one in world.launchers() if one.cluster_id == cluster_id and one.is_awake]
        sides = [[one for one in nodes if one.host.side == side] for side in world.SIDES]
        led = next((side for side in sides if 2 * self._votes(side) > len(self.voters)), [])
        self.voted |= self.voters
        names, self.listed = {one.name for one in led}, None
        for one in nodes:
            one.has_leader = one.name in names
        if not led:
            self.led_s = None
            return
        self.led_s = world.now if self.led_s is None else self.led_s
        if self.leader not in names & self.voters:
            self.leader = min(names & self.voters)
        self.heard_s |= dict.fromkeys(names, world.now)
        timeout_s = world.options.node_timeout_s
        self.alive = {
            name
            for name, at in self.heard_s.items()
            if name not in world.hung_up
            and (name in names or name in self.alive)
            and world.now - max(at, self.led_s) < timeout_s
        }
        if self.job:
            self._place(world, names)
        for one in led:
            one.job, one.voters = self.job, self.voters

    def _votes(self, side):
        return sum(one.name in self.voters for one in side)

    def _place(self, world, reachable):
        job, options = self.job, world.options
        lost = job.hosts - self.alive
        if job.working and not lost:
            return
        if options.max_restarts is not None and job.generation > options.max_restarts:
            return  # as the coordinator does for hosts whose connections it has not seen close
        staying = [name for name in job.working if name in reachable]
        ranks = {}
        for name in (*staying, *sorted(reachable - set(staying))):
            node_rank = world.by_name[name].status.peer.node_rank
            ranks.setdefault(name if node_rank is None else node_rank, name)
        chosen = list(ranks.values())[: options.most]
        if len(chosen) >= options.fewest:
            self.job = replace(job, generation=job.generation + 1, working=tuple(chosen))
        elif lost & world.hung_up:
            self.job = replace(job, working=())


class Api:
    """The API of one launcher's node."""

    def __init__(self, launcher):
        self._launcher = launcher

    @property
    def _cluster(self):
        if not self._launcher.has_leader:
            raise Unavailable("no leader")
        return self._launcher.world.clusters[self._launcher.cluster_id]

    def voters(self):
        leader = self._launcher.has_leader and self._cluster.leader
        listed = [{"name": name, "leads": name == leader} for name in self._launcher.voters]
        return {"voters": listed, "may_fail": (len(listed) - 1) // 2}

    def nodes(self, *, brief):
        cluster, by_name = self._cluster, self._launcher.world.by_name
        self._launcher.counts["lists of nodes"] += 1
        cluster.listed = cluster.listed or [
            {
                "name": name,
                "status": "ALIVE" if name in cluster.alive else "LOST",
                "slots": by_name[name].status.peer.ranks,
                "slots_used": int(cluster.job is not None and name in cluster.job.hosts),
                "heartbeat_age_s": None,
                "labels": by_name[name].labels,
            }
            for name in cluster.heard_s
        ]
        return {"nodes": cluster.listed}

    def add_voter(self, name):
        self._change(self._cluster.voters | {name}, needed=name)

    def remove_voter(self, name):
        self._change(self._cluster.voters - {name})

    def _change(self, voters, needed=None):
        cluster, now = self._cluster, self._launcher.world.now
        working = {name for name, at in cluster.heard_s.items() if at == now}
        if 2 * len(voters & working) <= len(voters) or (needed and needed not in working):
            raise Unavailable("that would lose the quorum")
        cluster.voters = voters
        for one in self._launcher.world.launchers():
            if one.name in working:
                one.voters = voters

    def job(self):
        if (job := self._launcher.job) is None:
            return None
        own = job.hosts & {self._launcher.name}
        shown = own if self._launcher.status.run.size > FEW_HOSTS else job.working
        return {
            "status": "RUNNING" if job.working else "RECOVERING",
            "generation": job.generation,
            "restarts": max(0, job.generation - 1),
            "reason": "",
            "workers": [{"node": name, "phase": "TRAINING"} for name in shown],
            "current_generation": {"world_size": len(job.working)},
        }
