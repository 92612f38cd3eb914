"""One host's node, wired as `distroml.node.composition` does it."""

from __future__ import annotations

import asyncio
import functools
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from distroml.consensus.proposer import JOINING_TIMEOUT_S, Proposer
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.raft.types import EntryTooLarge, NotLeader, Overloaded
from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState
from distroml.consensus.transport.peers import Address, Channel, PeerLinks
from distroml.errors import DistroMLError
from distroml.model import levels
from distroml.model.commands import AnyCommand, Entry, Outcome, RegisterNode, first_entry
from distroml.model.commands.gpus import RegisterGpus
from distroml.model.nodes.gpus import GpuDevice, GpuReadings, GpuSample
from distroml.model.nodes.inventory import Inventory
from distroml.model.reports import Condition, NodeReport, Reach
from distroml.node.config import checked
from distroml.node.registration import REGISTER_PAUSE_S
from distroml.node.services.report_demand import ReportDemand
from distroml.node.services.report_intake import ReportIntake
from distroml.node.services.summaries import Summaries
from distroml.runtime.agent.port_probes import POLL_S
from distroml.runtime.agent.reachability import ReachTable
from distroml.runtime.agent.report_schedule import Recipients, regular_interval_s
from distroml.runtime.agent.reporter import Reporter, ReporterSources
from distroml.runtime.coordinator.loop import Coordinator, CoordinatorSettings
from distroml.runtime.coordinator.monitoring.facts import Now
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.monitoring.report_frames import Keys, content_of
from distroml.runtime.coordinator.monitoring.report_relay import ReportRelay
from distroml.runtime.history.newest import Newest
from distroml.runtime.history.placement import Placement
from distroml.runtime.storage.stores.opening import Stores
from tests.sim.disk import SimDisk
from tests.sim.hosts.learner import Learner
from tests.sim.hosts.ranks import Ranks, gpu_of
from tests.sim.loop import NodeLoop

if TYPE_CHECKING:
    from tests.sim.hosts.run import Run

SLOTS = 8
TURN_PER_HOST_S = 50e-6
"""The virtual time that a turn of the coordinator takes, by which it paces itself."""
LARGE_BYTES = 4096


@functools.lru_cache(maxsize=64)
def _keys_in(frame: bytes) -> Keys | None:
    """Decode a frame of keys once for all learners."""
    return content if isinstance(content := content_of(frame), Keys) else None


class _MeteredLoop(NodeLoop):
    """An event loop that adds up the real CPU time of its callbacks."""

    cpu_s = 0.0

    def enter(self, callback: Callable[..., object], *args: Any) -> None:
        began_s = time.process_time()
        super().enter(callback, *args)
        self.cpu_s += time.process_time() - began_s


class _PacedCoordinator(Coordinator):
    run: Run

    def _turn(self, now: Now) -> None:
        began_s = time.process_time()
        super()._turn(now)
        if self._facts is not None:
            self.run.turns_s.append(time.process_time() - began_s)
            self.run.clock.spend(TURN_PER_HOST_S * len(self._facts.nodes))


class Host:
    def __init__(self, run: Run, name: str, rack: str) -> None:
        self.run, self.name, self.rack = run, name, rack
        self.votes = name in run.voters
        self.loop = (_MeteredLoop if self.votes else NodeLoop)(run.world, name)
        self.counts: Counter[str] = Counter()
        """Frames and bytes that were sent or received, and probes that were made or answered."""
        self._labels = {"rack": rack, "distroml-run/address": name, "distroml-run/port": "29400"}
        self.registered = False
        self.notice_at_s: float | None = None
        self._is_ready, self._has_level = False, asyncio.Event()
        run.network.attach(self.loop)
        self.links = PeerLinks(
            name=name,
            incarnation=1,
            cluster_id="simulated",
            listen=Address(name, 1),
            advertise=None if self.votes else Address(name, 1),
            peers={voter: Address(voter, 1) for voter in run.voters},
            limits=checked.link_limits(run.settings),
            rng=run.world.stream("links", name),
        )
        self._count_frames()
        self.raft, self.replica = self._voter() if self.votes else self._learner()
        self.proposer = Proposer(
            name=name,
            incarnation=1,
            raft=self.raft,
            links=self.links,
            refusal=(NotLeader, Overloaded, EntryTooLarge),
            level=lambda: self.state.level,
            clock=run.wall_s,
        )
        self.ranks = Ranks(run, name, lambda: self.reporter.kick())
        self.observations = Observations(
            name=name, monotonic=run.now, relays=frozenset(() if self.votes else run.voters)
        )
        self.coordinator = self._coordinator() if self.votes else None
        self._take_reports()
        self.probes = ReachTable(
            node=name,
            linked=self.links.connected_peers,
            began_s=run.now(),
            witnesses=lambda: run.voters if self.demand.is_large_run() else None,
        )
        self.reporter = self._reporter()
        self._wire()
        self.loop.enter(self.loop.create_task, self._main())

    @property
    def state(self) -> ClusterState:
        return self.replica.state

    def propose(self, command: AnyCommand) -> None:
        self.loop.enter(self.loop.create_task, self._propose(command))

    # ------------------------------------------------------------------ parts

    def _count_frames(self) -> None:
        links, counts = self.links, self.counts
        send, frame = links.send, links.frame

        def sent(peer: str, channel: Channel, body: bytes) -> bool:
            if is_taken := send(peer, channel, body):
                counts["frames"] += 1
                counts["bytes"] += len(body)
            return is_taken

        def received(connection: Any, channel: int, body: bytes) -> None:
            counts["frames"] += 1
            counts["bytes"] += len(body)
            frame(connection, channel, body)

        links.send, links.frame = sent, received

    def _voter(self) -> tuple[RaftNode, Replica]:
        run, disk, replica = self.run, SimDisk(), Replica()
        rng = run.world.stream("disk", self.name)
        self.loop.execute = lambda call: (0.001, *disk.execute(call, run.now(), 0.001, rng))
        raft = RaftNode(
            name=self.name,
            voters=run.voters,
            data_dir=Path("/data"),
            links=self.links,
            machine=replica,
            settings=checked.raft_settings(run.settings),
            clock=self.loop.time,
            rng=run.world.stream("raft", self.name),
            disk=disk,
            first_entry=lambda: first_entry(levels.NEWEST, run.wall_s()),
        )
        return raft, replica

    def _learner(self) -> tuple[Any, Any]:
        learner = Learner(self.links, self.run.derived)
        return learner, learner

    def _coordinator(self) -> Coordinator:
        settings = self.run.settings
        coordinator = _PacedCoordinator(
            node=self.name,
            raft=self.raft,
            replica=self.replica,
            observations=self.observations,
            propose=self.proposer.propose,
            stores=Stores("/store"),
            may_decide=lambda: self.registered,
            settings=CoordinatorSettings(
                detector=checked.detector_settings(settings),
                reconciler=checked.reconciler_settings(settings),
            ),
        )
        coordinator.run = self.run
        return coordinator

    def _take_reports(self) -> None:
        run, voters = self.run, frozenset(self.run.voters)
        self.demand = ReportDemand(
            self.name,
            is_launched=True,
            placement=lambda: Placement(
                self.state.level, len(self.state.nodes), voters, self.registered
            ),
            state=lambda: self.state,
            observations=self.observations,
            agent_reads=lambda: self.ranks.reads_reports,
            changed=lambda: self.reporter.kick(),
            monotonic=run.now,
        )
        self.summaries = Summaries(
            state=lambda: self.state,
            observations=self.observations,
            newest=lambda job_id: Newest(run.step, 0, {"loss": 0.5}),
            waiting=self.coordinator.waiting if self.coordinator else dict,
            monotonic=run.now,
        )
        self.relay = ReportRelay(
            node=self.name,
            followers=lambda: sorted(voters - {self.raft.leader}),
            links=self.links,
            learners=lambda name: name in self.links.peers and name not in voters,
            leads=lambda: self.raft.is_leader,
            state=lambda: self.state,
            monotonic=run.now,
            summary=lambda: self.summaries.frame() if self.demand.is_large_run() else None,
        )
        intake = ReportIntake(
            voters=voters,
            observations=self.observations,
            relay=self.relay,
            demand=self.demand,
            summaries=self.summaries,
            share_keys=self.ranks.share_keys,
            took=self._take_report,
            has_news=self._kick,
        )

        def on_frame(peer: str, frame: bytes) -> None:
            if not self.votes and len(frame) > LARGE_BYTES and (keys := _keys_in(frame)):
                self.ranks.share_keys(keys.run_id, keys.generation, keys.keys)
            else:
                intake.on_frame(peer, frame)

        self.links.subscribe(Channel.REPORT, on_frame)

    def _reporter(self) -> Reporter:
        run, recipients, voters = self.run, Recipients(), frozenset(self.run.voters)
        samples = tuple(
            GpuSample(uuid=gpu_of(self.name, at), utilization_percent=99, ecc_errors=0)
            for at in range(SLOTS)
        )
        inventory, gpus = (
            Inventory(labels=self._labels, gpus=SLOTS),
            GpuReadings(samples=samples),
        )
        return Reporter(
            node=self.name,
            incarnation=1,
            slots=SLOTS,
            recipients=lambda report: recipients.of(
                report, self.links.peers, voters, self.state, run.now()
            ),
            links=self.links,
            sources=ReporterSources(
                workers=self.ranks.facts,
                applied_index=lambda: self.state.index,
                level=lambda: self.state.level,
                ready=lambda: self._is_ready,
                condition=self._condition,
                reach=self._reach,
                inventory=lambda: inventory,
                gpus=lambda: gpus,
                notice_s=lambda: self.notice_at_s and max(0.0, self.notice_at_s - run.now()),
                wants_reports=self.demand.wanted,
                known_keys=self.ranks.known_keys,
            ),
            took=self._take_own_report,
            interval_s=lambda: regular_interval_s(
                run.settings.report_interval_ms / 1000,
                len(self.state.nodes),
                run.settings.node_timeout_ms / 1000,
            ),
        )

    def _wire(self) -> None:
        self.links.subscribe(Channel.PROPOSE, self.proposer.on_forwarded)
        self.links.on_link(self._on_link)
        if self.coordinator:
            for listener in (
                self.proposer.on_applied,
                self._on_applied,
                self.coordinator.on_applied,
            ):
                self.replica.listen(listener)
            self.raft.on_role(lambda status: (self.proposer.on_leader_change(), self._kick()))
        else:
            self.raft.on_outcome, self.raft.on_state = self.proposer.on_applied, self._on_state
            self.raft.on_leader = self.proposer.on_leader_change

    # ------------------------------------------------------------------ life

    async def _main(self) -> None:
        if self.coordinator:
            await self.raft.start()
            self.coordinator.start()
        await self.links.start()
        self.reporter.start()
        self.loop.create_task(self._probe())
        await self._has_level.wait()  # in place of the read barrier of `Registration`
        await self._propose(
            RegisterNode(
                name=self.name,
                incarnation=1,
                http=f"http://{self.name}:8000",
                slots=SLOTS,
                labels=self._labels,
            )
        )
        self.registered = self.proposer.registered = True
        devices = tuple(
            GpuDevice(
                uuid=gpu_of(self.name, at), index=at, model="NVIDIA H100", memory_bytes=80 * 2**30
            )
            for at in range(SLOTS)
        )
        await self._propose(RegisterGpus(node=self.name, incarnation=1, devices=devices))
        self._is_ready = True

    async def _propose(self, command: AnyCommand) -> None:
        while True:
            try:
                outcome = await self.proposer.propose(command, JOINING_TIMEOUT_S)
            except DistroMLError:
                await asyncio.sleep(REGISTER_PAUSE_S)
                continue
            if outcome.error:
                self.run.world.violate(f"{self.name}: {outcome.detail}")
            return

    async def _probe(self) -> None:
        """Make the probes that the table asks for. They succeed unless one end has a firewall."""
        while True:
            await asyncio.sleep(POLL_S)
            linked = self.links.connected_peers()
            names, gone = self.run.names_in(self.run.derived.newest)
            self.probes.keep(
                names if names.issuperset(linked) else names.union(linked), gone.difference(linked)
            )
            for name, other in self.probes.due(self.run.now()):
                self.counts["probes"] += 1
                if name not in self.run.hosts or self.run.firewalled & {name, self.name}:
                    other.why = "no response"
                    continue
                other.entered.add(name)
                self.run.hosts[name].counts["probes"] += 1
                self.run.hosts[name].probes.record_incoming_probe(self.name, 1, name)

    # ------------------------------------------------------------------ callbacks

    def _reach(self) -> Reach:
        now_s = self.run.now()
        return Reach(
            doors=(f"{self.name}:2",),
            host=self.name,
            settled=self.probes.is_settled(self.name, now_s),
            apart=self.probes.names_apart(self.name, now_s),
        )

    def _condition(self) -> tuple[str, Condition]:
        return "", Condition(
            unlinked=tuple(
                voter
                for voter in self.run.voters
                if voter != self.name and not self.links.connected(voter)
            )
        )

    def _kick(self) -> None:
        if self.coordinator:
            self.coordinator.kick()

    def _on_link(self, peer: str, up: bool) -> None:
        self.observations.link(peer, up)
        self._kick()

    def _on_applied(self, entry: Entry | None, outcome: Outcome, events: object) -> None:
        assert entry is not None
        self.run.derived.add(self.state, entry, outcome)
        self.observations.registered(self.state.nodes)
        self._on_state()

    def _on_state(self) -> None:
        self.links.require(self.state.level)
        if self.state.level > levels.FIRST:
            self._has_level.set()
        self.ranks.converge(next(iter(self.state.jobs.values()), None))

    def _take_report(self, report: NodeReport) -> None:
        self.probes.take(report, self.run.now())
        for fact in report.workers:
            if fact.rendezvous:
                self.ranks.share_keys(fact.run_id, fact.generation, fact.rendezvous)

    def _take_own_report(self, report: NodeReport) -> None:
        self.relay.take_voter(report)
        if self.observations.take_and_compare(report).news:
            self._kick()
