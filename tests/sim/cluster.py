"""A simulated cluster: its processes and disks, and the methods by which faults and tests control it."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from distroml.consensus.raft.types import ConsensusError, RaftSettings
from distroml.consensus.transport.frames import Channel, LinkLimits
from tests.sim.disk import SimDisk
from tests.sim.invariants import Checker
from tests.sim.lossy import Lossy
from tests.sim.process import RESTART_S, Process
from tests.sim.product import TODAY, first
from tests.sim.streams import Cuts, Streams
from tests.sim.world import World

CHANGE_TIMEOUT_S = 2.0


class Copy(msgspec.Struct, frozen=True):
    """A point-in-time copy of a node's data directory."""

    files: dict[Path, tuple[int, bytes]]
    incarnation: int
    committed: int
    """The cluster's commit index when the copy was taken."""


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of one run, apart from its seed and its faults."""

    nodes: int = 3
    """The initial number of voters."""
    learners: int = 0
    lossy: bool = False
    """Whether frames may be dropped, repeated and reordered. Otherwise the product's links run over simulated TCP."""
    drop: float = 0.02
    repeat: float = 0.05
    late: float = 0.05
    compaction_entries: int = 40
    trailing_entries: int = 10
    snapshot_chunk_bytes: int = 4096
    append_batch_bytes: int = 4096
    inflight_entries: int = 64
    disk_s: float = 0.0005
    poll_s: float = 0.0
    """The poll interval: a process handles all that arrives within it in one batch, as a busy event loop does."""
    keyed: bool = False
    """Whether links authenticate with a cluster key and tag every frame."""
    rolls: bool = False
    """Whether the run tests rolling upgrades. All nodes then begin with the first version that supports them."""
    rate: float = 5.0
    """The mean number of operations per second, over all clients."""

    def raft_settings(self) -> RaftSettings:
        return RaftSettings(
            compaction_entries=self.compaction_entries,
            trailing_entries=self.trailing_entries,
            snapshot_chunk_bytes=self.snapshot_chunk_bytes,
            snapshot_window_chunks=4,
            append_batch_bytes=self.append_batch_bytes,
            inflight_entries=self.inflight_entries,
        )


class Cluster:
    def __init__(
        self,
        seed: int,
        config: Config | None = None,
        *,
        settings: RaftSettings | None = None,
        start: bool = True,
    ) -> None:
        self.config = config or Config()
        self.world = World(seed)
        self.settings = settings or self.config.raft_settings()
        self.limits = LinkLimits()
        self.voters = [f"n{place}" for place in range(self.config.nodes)]
        self.learners = [f"x{place}" for place in range(self.config.learners)]
        self.names = [*self.voters, *self.learners]
        self.cuts = Cuts()
        self.network: Streams | Lossy
        if self.config.lossy:
            config = self.config
            self.network = Lossy(
                self.world,
                self.cuts,
                self.voters,
                drop=config.drop,
                repeat=config.repeat,
                late=config.late,
            )
        else:
            self.network = Streams(self.world, self.cuts)
        self.disks = {name: SimDisk() for name in self.names}
        self.slow_disk_s: dict[str, float] = {}
        self.rates: dict[str, float] = {}
        self.checker = Checker(self)
        self.processes: dict[str, Process] = {}
        self.products = dict.fromkeys(self.names, first() if self.config.rolls else TODAY)
        """The version of the package that each node runs at its next start."""
        self.incarnations = dict.fromkeys(self.names, 0)
        self.lives = 0
        self.sent = 0
        self.counts = {"kills": 0, "power losses": 0, "exits": 0, "boots": 0}
        self.tap: Callable[[str, str, Channel, bytes], bool] | None = None
        """A hook that is called with each frame about to be sent, and returns False to drop it."""
        self.on_death: Callable[[Process], None] = lambda _process: None
        self.on_failure: Callable[[Process], None] = lambda process: self.world.violate(
            f"{process.name} stops for good: {process.raft.failure}"
        )
        if start:
            for name in self.names:
                self.boot(name)

    # ------------------------------------------------------------------ processes

    def boot(self, name: str, at_least: int = 1) -> Process:
        assert name not in self.processes, f"{name} runs already"
        self.counts["boots"] += 1
        self.lives += 1
        self.incarnations[name] = max(self.incarnations[name] + 1, at_least)
        product = self.products[name]
        process = Process(self, name, self.incarnations[name], Path("/data"), product)
        self.processes[name] = process
        self.world.note(3, self.lives)
        process.start()
        return process

    def kill(self, name: str, *, power: bool = False, rng: random.Random | None = None) -> None:
        """Kill a node's process at this instant. With `power`, its host also loses power."""
        process = self.processes.pop(name)
        rng = rng or self.world.stream("kill", self.lives, self.world.now)
        process.alive = False
        process.loop.dead = True
        self.counts["kills"] += 1
        self.world.note(4, process.life, int(power))
        self.disks[name].kill(self.world.now, rng)
        if power:
            self.counts["power losses"] += 1
            self.disks[name].lose_power(rng)
        self.network.kill(name)
        self.checker.died(process)
        self.on_death(process)

    def exits(self, name: str, _why: str, *, at_least: int = 1) -> None:
        """Make a process exit as soon as it returns to its loop, and restart it as its supervisor would."""
        process = self.processes[name]
        self.counts["exits"] += 1

        def end() -> None:
            if process.alive:
                self.kill(name)
                self.world.later(RESTART_S, self.revive, name, at_least)

        self.world.later(0.0, end)

    def revive(self, name: str, at_least: int = 1) -> None:
        if name not in self.processes:
            self.boot(name, at_least)

    def roll(self, name: str) -> None:
        """Switch a node between the current and the earlier version, effective at its next start."""
        self.products[name] = first() if self.products[name] is TODAY else TODAY

    def wipe(self, name: str) -> None:
        """Erase the data directory of a dead node."""
        assert name not in self.processes
        self.disks[name].wipe()
        self.incarnations[name] = 0
        self.checker.wiped(name)

    def copy(self, name: str) -> Copy:
        """Return a copy of the node's data directory as it is now."""
        return Copy(self.disks[name].copy(), self.incarnations[name], self.checker.highest)

    def restore(self, name: str, copy: Copy, *, same_inodes: bool = False) -> None:
        """Restore a dead node's data directory from a copy. With `same_inodes`, roll back its whole disk."""
        assert name not in self.processes
        self.disks[name].restore(copy.files, same_inodes=same_inodes)
        self.incarnations[name] = copy.incarnation
        self.checker.wiped(name)

    def change_voters(self, through: str, name: str, *, votes: bool) -> list[str]:
        """Ask the node `through` to add `name` to the voters or remove it.

        Return a list that later receives "done" or the error, unless the node that was asked dies.
        """
        process, outcome = self.processes[through], []

        async def change() -> None:
            try:
                await process.raft.change_voters(name, votes=votes, timeout_s=CHANGE_TIMEOUT_S)
                outcome.append("done")
            except ConsensusError as error:
                outcome.append(str(error))

        process.do(lambda: process.spawn(change()))
        return outcome

    def disk_s(self, name: str, rng: random.Random) -> float:
        slow_s = self.slow_disk_s.get(name)
        base_s = self.config.disk_s if slow_s is None else slow_s
        return rng.uniform(0.5, 2.0) * base_s

    # ------------------------------------------------------------------ the network

    def isolate(self, *names: str, inward: bool = True, outward: bool = True) -> None:
        for one, other in itertools.product(names, [n for n in self.names if n not in names]):
            if outward:
                self.cuts.cut(one, other)
            if inward:
                self.cuts.cut(other, one)

    def heal(self) -> None:
        """End all active faults and restart the dead nodes."""
        self.cuts.mend_all()
        self.slow_disk_s.clear()
        for name in self.names:
            self.disks[name].fail.clear()
            self.disks[name].failpoint = None
            self.rates.pop(name, None)
            process = self.processes.get(name)
            if process is None:
                self.boot(name)
            else:
                process.loop.set_rate(1.0)
                process.loop.resume()

    # ------------------------------------------------------------------ facts

    def leader(self) -> Process | None:
        leaders = [process for process in self.processes.values() if process.leads]
        return max(leaders, key=lambda process: process.raft.term, default=None)

    def settled(self) -> bool:
        """Return whether a leader exists, all nodes follow it, and all have applied its whole log."""
        leader = self.leader()
        if leader is None or len(self.processes) < len(self.names):
            return False
        last = leader.log.last_index
        return all(
            process.registered
            and process.core.leader == leader.name
            and process.raft.applied_index == last
            and not process.loop.paused
            for process in self.processes.values()
        )

    def elect(self, limit_s: float = 5.0) -> Process:
        """Run until a node leads and has committed an entry of its own term, and return that node."""

        def elected() -> bool:
            leader = self.leader()
            if leader is None:
                return False
            raft = leader.core.raft
            return bool(raft.commit_index >= (raft.noop_index or raft.commit_index + 1))

        assert self.world.run_until(elected, limit_s), f"no leader within {limit_s} s"
        leader = self.leader()
        assert leader is not None
        return leader

    def followers(self) -> list[Process]:
        """Return the voters that are up and do not lead."""
        return [
            self.processes[name]
            for name in self.checker.voters_at(self.checker.highest)
            if name in self.processes and not self.processes[name].leads
        ]

    def digests(self) -> dict[str, str]:
        return {
            name: p.product.state.digest_state(p.replica.state)
            for name, p in self.processes.items()
        }

    def describe(self) -> dict[str, Any]:
        """Return a summary of each node's Raft state, for failure messages."""
        found: dict[str, Any] = {}
        for name in self.names:
            process = self.processes.get(name)
            if process is None or not process.started:
                found[name] = "down" if process is None else "starting"
                continue
            raft = process.core.raft
            found[name] = (
                f"{process.core.role} term {raft.term} leader {process.core.leader} "
                f"applied {raft.applied_index} committed {raft.commit_index} "
                f"log {raft.log.anchor_index}..{raft.log.last_index} proven {raft.log.proven} "
                f"voters {','.join(raft.voters)} "
                f"registered {process.registered} trouble {process.raft.status().reason!r}"
            )
        return found
