"""One node process: the product's RaftNode, Proposer, Replica and links, wired as `distroml.node` does.

The wrappers around them only observe, and report to `invariants.Checker`.
"""

from __future__ import annotations

import asyncio
import functools
from typing import TYPE_CHECKING, Any

import msgspec

from distroml.consensus.raft.core import RaftCore, Turn
from distroml.consensus.raft.messages import decode
from distroml.consensus.raft.types import Role
from distroml.consensus.transport.frames import Channel
from distroml.model.commands import Outcome, decode_entry, first_entry
from distroml.security.credentials import ClusterKeys
from tests.sim.disk import SimDisk
from tests.sim.loop import NodeLoop
from tests.sim.lossy import Lossy, LossyLinks
from tests.sim.product import TODAY, Product
from tests.sim.streams import Streams

if TYPE_CHECKING:
    from pathlib import Path

    from tests.sim.cluster import Cluster

CLUSTER_ID = "simulated"
WALL_S = 1.7e9
REGISTER_TIMEOUT_S = 5.0
REGISTER_PAUSE_S = 0.2
RESTART_S = 0.5
_TELLING, _PROMISE_NOTHING = (3, 4, 6), (5, 14)
"""The tags (the second encoded byte) of the messages that the checker treats specially.

`_TELLING` has those that vote or acknowledge: RequestVote, VoteGranted and AppendReply. `_PROMISE_NOTHING` has those
that imply no durable state: Append, whose entries need not be on the leader's own disk yet, and TransferRequest, which
is sent between turns.
"""
_KEY = bytes(range(32))


class _Reincarnates(Exception):
    """Raised if the cluster already knows this incarnation number. The process restarts with a higher one."""


class Process:
    def __init__(
        self, cluster: Cluster, name: str, incarnation: int, directory: Path, product: Product
    ) -> None:
        world = cluster.world
        self.product = product
        self.cluster, self.name, self.incarnation = cluster, name, incarnation
        self.started_at = world.now
        self.disk: SimDisk = cluster.disks[name]
        self.loop = NodeLoop(world, name, cluster.rates.get(name, 1.0), cluster.config.poll_s)
        self.loop.execute = self._execute
        self.loop.on_killed = lambda: cluster.kill(name)
        self.life = cluster.lives
        self._disk_rng = world.stream("disk", self.life)
        self.links = _observed_links(self, cluster)
        self.replica = _checked_replica(product)(self)
        raft_types = product.raft_types
        self.raft = product.raft.RaftNode(
            name=name,
            voters=tuple(cluster.voters),
            data_dir=directory,
            links=self.links,
            machine=self.replica,
            settings=cluster.settings,
            clock=self.loop.time,
            rng=world.stream("raft", self.life),
            disk=self.disk,
            **({"first_entry": self._first_entry} if product.has_levels else {}),
        )
        self.proposer = product.proposer.Proposer(
            name=name,
            incarnation=incarnation,
            raft=self.raft,
            links=self.links,
            refusal=(raft_types.NotLeader, raft_types.Overloaded, raft_types.EntryTooLarge),
            clock=self._wall_s,
            **({"level": lambda: self.replica.state.level} if product.has_levels else {}),
        )
        self.links.subscribe(product.frames.Channel.PROPOSE, self.proposer.on_forwarded)
        self.replica.listen(self.proposer.on_applied)
        if product.has_levels:
            self.replica.listen(lambda *_: self.links.require(self.replica.state.level))
        self.raft.on_role(lambda _status: self._on_role())
        self.started = False
        self.registered = False
        self.alive = True
        self.disk_until = 0.0
        """When the last disk call ends."""
        self.seen: Any = None
        """The checker's own record of this process's last observed state."""

    # ------------------------------------------------------------------ facts

    @property
    def core(self) -> RaftCore:
        return self.raft.core

    @property
    def log(self) -> Any:
        return self.raft.core.raft.log

    @property
    def leads(self) -> bool:
        return self.started and self.core.role == Role.LEADER

    @property
    def learns(self) -> bool:
        return self.name in self.cluster.learners and self.name not in self.cluster.checker.promoted

    def _wall_s(self) -> float:
        return WALL_S + self.loop.time()

    def _first_entry(self) -> bytes | None:
        return first_entry(min(map(self.links.knows, self.cluster.voters)), self._wall_s())

    # ------------------------------------------------------------------ life

    def start(self) -> None:
        self.loop.enter(self.spawn, self._main())

    def spawn(self, coroutine: Any) -> Any:
        """Start a task in this process. Call this only inside the process's loop."""
        return self.loop.create_task(coroutine)

    def do(self, action: Any) -> None:
        """Call `action()` inside the process's loop, as its API would."""
        self.loop.enter(action)

    def compact(self) -> None:
        """Take a snapshot in the next turn, whatever the settings say."""
        raft = self.core.raft

        def at_once() -> None:
            if raft.applied_index > raft.log.anchor_index:
                raft.compact()

        self.do(lambda: self.raft._post(at_once))

    def passes(self, call: str, *, after: bool) -> bool:
        """Kill the process if a failpoint fires at this call, and return whether the process is still alive.

        Nothing that a dead process still does counts.
        """
        point = self.disk.failpoint
        if point is not None and self.alive and point.hit(call, after=after):
            self.disk.failpoint = None
            self.cluster.kill(self.name)
        return self.alive

    async def _main(self) -> None:
        try:
            await self.raft.start()
            await self.links.start()
        except self.product.raft_types.StorageCorrupt as error:
            self.cluster.world.violate(f"{self.name} refuses its own directory: {error}")
            return
        except OSError as error:
            if self.alive:
                self.cluster.exits(self.name, f"{error}")
            return
        except Exception as error:
            self.cluster.world.violate(f"{self.name} cannot start: {type(error).__name__}: {error}")
            return
        if self.alive:
            self._observe()
            await self._register()

    def _observe(self) -> None:
        core, checker = self.core, self.cluster.checker
        finish_turn = core.finish_turn

        def observed() -> Turn:
            turn = finish_turn()
            if self.alive:
                checker.after_turn(self, turn)
            return turn

        core.finish_turn = observed  # type: ignore[method-assign]
        self.started = True
        checker.started(self)

    async def _register(self) -> None:
        product = self.product
        command = product.commands.RegisterNode(
            name=self.name, incarnation=self.incarnation, http=f"http://{self.name}", slots=4
        )
        not_now = (
            product.errors.DistroMLError,
            product.raft_types.NotLeader,
            product.raft_types.Overloaded,
            TimeoutError,
        )
        fresh = False
        while not self.registered:
            try:
                fresh = fresh or await self._is_fresh()
                outcome = await self.proposer.propose(command, REGISTER_TIMEOUT_S)
            except not_now:
                await asyncio.sleep(REGISTER_PAUSE_S)
                continue
            except _Reincarnates:
                return
            if outcome.error:
                self._reincarnate()
                return
            self.registered = self.proposer.registered = True

    async def _is_fresh(self) -> bool:
        """Return True if this incarnation number is unused, whatever was lost on disk, as in `node.registration`."""
        await self.raft.read_index(REGISTER_TIMEOUT_S)
        if self._known_incarnation() >= self.incarnation:
            self._reincarnate()
            raise _Reincarnates
        return True

    def _known_incarnation(self) -> int:
        known = self.replica.state.proposers.get(self.name)
        return known.incarnation if known else 0

    def _reincarnate(self) -> None:
        at_least = max(self._known_incarnation(), self.incarnation) + 1
        self.cluster.exits(self.name, "reincarnates", at_least=at_least)

    def _on_role(self) -> None:
        if self.raft.failure and self.alive:
            self.cluster.on_failure(self)
        self.proposer.on_leader_change()

    def _execute(self, call: Any) -> tuple[float, Any, Exception | None]:
        duration_s = self.cluster.disk_s(self.name, self._disk_rng)
        now = self.cluster.world.now
        self.disk_until = now + duration_s
        result, error = self.disk.execute(call, now, duration_s, self._disk_rng)
        return duration_s, result, error


@functools.cache
def _checked_replica(product: Product) -> type[Any]:
    """Return a subclass of the product's Replica that reports to the checker and honors failpoints."""

    class _CheckedReplica(product.replica.Replica):  # type: ignore[misc, name-defined]
        def __init__(self, process: Process) -> None:
            super().__init__()
            self._process = process
            self._checker = process.cluster.checker
            self.listen(self._heard)

        def _heard(self, entry: Any, outcome: Any, _events: Any) -> None:
            if not self._process.alive:
                return
            if product is not TODAY:  # convert to the current types, which the checker knows
                entry = entry and decode_entry(product.commands.encode_entry(entry))
                outcome = msgspec.convert(outcome, Outcome, from_attributes=True)
            self._checker.heard(self._process, entry, outcome)

        def apply(self, index: int, data: bytes) -> None:
            if self._process.passes("apply", after=False):
                self._checker.before_apply(self._process, index, data)
            super().apply(index, data)
            self._process.passes("apply", after=True)

        def snapshot(self) -> bytes:
            self._process.passes("snapshot", after=False)
            return super().snapshot()

        def restore(self, index: int, blob: bytes) -> None:
            self._process.passes("restore", after=False)
            super().restore(index, blob)
            self._process.passes("restore", after=True)

    return _CheckedReplica


def _observed_links(process: Process, cluster: Cluster) -> Any:
    """Return links for the process that show its outgoing Raft messages to the checker."""
    network = cluster.network
    if isinstance(network, Lossy):
        links: Any = LossyLinks(network, process.loop, process.name, CLUSTER_ID)
    else:
        links = _stream_links(process, cluster, network)
    send, checker, disk = links.send, cluster.checker, process.disk

    def observed(peer: str, channel: Channel, body: bytes) -> bool:
        if disk.failpoint is not None:
            process.passes("send", after=False)
        if not process.alive:
            return False
        if channel == Channel.RAFT:
            kind = body[1]
            if kind in _TELLING:
                checker.tells(process, peer, decode(body))
            if kind not in _PROMISE_NOTHING:
                checker.speaks(process)
        cluster.sent += 1
        if cluster.tap is not None and not cluster.tap(process.name, peer, channel, body):
            return True
        taken = send(peer, channel, body)
        if disk.failpoint is not None:
            process.passes("send", after=True)
        return taken

    links.send = observed
    return links


def _stream_links(process: Process, cluster: Cluster, streams: Streams) -> Any:
    streams.attach(process.loop)
    product = process.product
    address, security = product.frames.Address, product.authentication.LinkSecurity
    here = address(process.name, 1)
    return product.peers.PeerLinks(
        name=process.name,
        incarnation=process.incarnation,
        cluster_id=CLUSTER_ID,
        listen=here,
        advertise=here if process.name in cluster.learners else None,
        peers={name: address(name, 1) for name in cluster.voters},
        limits=cluster.limits,
        security=security(keys=ClusterKeys(_KEY)) if cluster.config.keyed else None,
        rng=cluster.world.stream("links", process.life),
    )
