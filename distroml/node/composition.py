"""Composition root of one node: builds the parts and wires them. ``lifecycle`` starts and stops them.

::

    HTTP ──> Proposer ──> RaftNode ──> Replica(ClusterState) ──┬─> Supervisor ──> workers
                             │                                 ├─> Coordinator (leader) ──> Proposer
    PeerLinks ───────────────┴── reports, history ─────────────┴─> API, streams
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import ChainMap
from collections.abc import Collection
from typing import TYPE_CHECKING

from distroml.common.wakeups import is_calm
from distroml.consensus.proposer import Proposer
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.raft.storage.disk import ReservingDisk
from distroml.consensus.raft.types import EntryTooLarge, NotLeader, Overloaded
from distroml.consensus.replica import Replica
from distroml.consensus.transport.peers import Address, Channel, PeerLinks
from distroml.errors import Unavailable
from distroml.http.app import HttpServer
from distroml.model import Event
from distroml.model.commands import Entry, Outcome, first_entry
from distroml.model.nodes.gpus import Gpu
from distroml.model.nodes.names import LAUNCHER
from distroml.model.reports import NodeReport, WorkerFact
from distroml.node.condition import SelfCheck
from distroml.node.config.checked import (
    NodeConfig,
    command_of,
    detector_settings,
    link_limits,
    raft_settings,
    reconciler_settings,
)
from distroml.node.disaster_recovery.backups import check_not_held
from distroml.node.disaster_recovery.founding import warn_if_unconfirmed
from distroml.node.disaster_recovery.save_records import SaveRecorder
from distroml.node.disaster_recovery.unlisted import Unlisted
from distroml.node.divergence import DivergenceDetector
from distroml.node.exits import NodeBroken
from distroml.node.features.accounts import NodeAccounts
from distroml.node.features.autoscaling import autoscaler_for
from distroml.node.features.ecs.export import EcsExport
from distroml.node.features.gpus import NodeGpus, discovery_for
from distroml.node.features.isolation import isolate
from distroml.node.features.tracking import tracking_sources
from distroml.node.notices.service import Notices
from distroml.node.registration import Registration, Reincarnate
from distroml.node.services.api import NodeServices
from distroml.node.services.checkpoint_files import CheckpointFiles
from distroml.node.services.datasets import NodeDatasets
from distroml.node.services.parts import Parts
from distroml.node.services.report_demand import ReportDemand
from distroml.node.services.report_intake import ReportIntake
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.runtime.accelerators.health.service import GpuHealth
from distroml.runtime.agent.assignment import SupervisorSettings
from distroml.runtime.agent.barrier_relay import BarrierRelay
from distroml.runtime.agent.history_sink import HistoryWriter
from distroml.runtime.agent.port_probes import PortProbes
from distroml.runtime.agent.processes.worker_output import HistorySink
from distroml.runtime.agent.report_schedule import Recipients, regular_interval_s
from distroml.runtime.agent.reporter import Reporter, ReporterSources
from distroml.runtime.agent.supervisor import Supervisor
from distroml.runtime.checkpoint.replicas.service import ReplicaService
from distroml.runtime.coordinator.checkpoints.collector import Collector
from distroml.runtime.coordinator.loop import Coordinator, CoordinatorSettings
from distroml.runtime.coordinator.monitoring.log_clock import LogClock
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.monitoring.report_relay import ReportRelay
from distroml.runtime.coordinator.monitoring.worker_versions import must_reserve
from distroml.runtime.coordinator.scheduling.queue_window import only_queues
from distroml.runtime.coordinator.worker_groups.heartbeats import Heartbeats
from distroml.runtime.history.placement import Placement
from distroml.runtime.history.replication.service import HistoryReplicator
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.inspection.cluster import Inspection
from distroml.runtime.integrations.trackers.service import TrackingService
from distroml.runtime.integrations.webhooks.notifier import Notifier
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.workspace.environments.inventory import InventoryCache
from distroml.runtime.workspace.images.containers import remove_containers
from distroml.runtime.workspace.loose.handover import Handover
from distroml.runtime.workspace.loose.service import LooseFilesService
from distroml.runtime.workspace.secrets import without_secrets
from distroml.runtime.workspace.workdir.service import FolderService

if TYPE_CHECKING:
    from distroml.node.features.archive import NodeArchive

CONFIRM_TIMEOUT_S = 5.0
"""How long the garbage collector waits to learn that this node's state is up to date."""


class Composition:
    """All components of one node, and the callbacks that connect them."""

    def __init__(
        self,
        config: NodeConfig,
        incarnation: int,
        discovery: GpuDiscovery | None = None,
        export: EcsExport | None = None,
    ) -> None:
        discovery = discovery or discovery_for(config, os.environ)
        self.config = config
        self.incarnation = incarnation
        self._changed_locally = False
        """Whether local state has changed since this node's last report."""
        settings = config.settings
        self.voters = set(config.voters)
        """The current voters' names, updated in place and shared with components that place replicas."""
        self._relays: set[str] = set()
        self.links = PeerLinks(
            name=config.name,
            incarnation=incarnation,
            cluster_id=settings.cluster_id,
            security=config.security,
            listen=config.listen or Address("127.0.0.1", 0),
            peers=config.voters,
            advertise=config.advertise,
            limits=link_limits(settings),
        )
        self.replica = Replica()
        self.export = export
        if export:
            export.follow(lambda: self.replica.state)
        disk = ReservingDisk(config.data_dir)
        self.raft = RaftNode(
            name=config.name,
            voters=tuple(config.voters),
            data_dir=config.data_dir,
            links=self.links,
            disk=disk,
            machine=self.replica,
            settings=raft_settings(settings),
            clock=time.monotonic,
            first_entry=lambda: first_entry(min(map(self.links.knows, config.voters)), time.time()),
        )
        clock = LogClock(time.time, time.monotonic)
        self.proposer = Proposer(
            name=config.name,
            incarnation=incarnation,
            raft=self.raft,
            links=self.links,
            reserve=disk.reserve,
            trouble=lambda: self.raft.trouble,
            round_trip_s=settings.round_trip_ms / 1000,
            refusal=(NotLeader, Overloaded, EntryTooLarge),
            level=lambda: self.replica.state.level,
            clock=clock.now,
        )
        self.registration = Registration(
            config, incarnation, raft=self.raft, replica=self.replica, proposer=self.proposer
        )
        self.gpus = NodeGpus(
            discovery,
            node=config.name,
            incarnation=incarnation,
            state=lambda: self.replica.state,
            proposer=self.proposer,
        )
        self.gpu_health = GpuHealth(
            config.name,
            discovery,
            gpus=self._own_gpus,
            propose=self.proposer.propose,
            environ=without_secrets(os.environ),
            limit_s=settings.gpu_probe_timeout_ms / 1000,
            site_command=command_of(settings, "gpu_check_command"),
        )
        self.observations = Observations(
            name=config.name,
            monotonic=time.monotonic,
            relays=self._relays,
        )
        self.demand = ReportDemand(
            config.name,
            is_launched=LAUNCHER in os.environ,
            placement=self._history_placement,
            state=lambda: self.replica.state,
            observations=self.observations,
            agent_reads=lambda: self.supervisor.reads_reports(),
            changed=lambda: self.reporter.kick(),
            monotonic=time.monotonic,
        )
        self.relay = ReportRelay(
            node=config.name,
            followers=lambda: sorted(self.voters - {self.raft.leader}),
            links=self.links,
            learners=lambda name: name in self.links.peers and name not in self.voters,
            leads=lambda: self.raft.is_leader,
            state=lambda: self.replica.state,
            monotonic=time.monotonic,
            summary=lambda: (
                self.services.job_summaries.frame() if self.demand.is_large_run() else None
            ),
        )
        self.history = HistoryStore(config.data_dir / "history", is_active=self._is_active)
        self.writer = HistoryWriter(self.history)
        self.replicator = HistoryReplicator(
            config.name,
            self.history,
            self.links,
            peers=self.links.peers.keys,
            known_jobs=self._jobs_with_history,
            placement=self._history_placement,
        )
        self.archive = self._build_archive() if settings.database_url else None
        self.barriers = BarrierRelay(
            node=config.name,
            links=self.links,
            raft=self.raft,
            state=lambda: self.replica.state,
            told=lambda *news: self.supervisor.tell_ranks(*news),
            monotonic=time.monotonic,
        )
        isolation = isolate(config)
        self.sandboxes = isolation.sandboxes
        self.copies = ReplicaService(
            node=config.name,
            voters=self.voters,
            directory=config.store_dir,
            links=self.links,
            state=lambda: self.replica.state,
            current=lambda: self.registration.done,
            leads=lambda: self.raft.is_leader,
            shared=self.replicator.sharing.shared,
            landed=lambda path: self.collector.landed(path),
            leaving=lambda: self.stopping,
            handover=isolation.checkpoints,
        )
        local = SupervisorSettings(
            node=config.name,
            incarnation=incarnation,
            host=config.host,
            data_dir=config.data_dir,
            store_dir=config.store_dir,
            stores=config.stores,
            secrets_dir=config.secrets_dir,
            script_dir=config.script_dir,
            script_dir_set_aside=settings.script_dir_set_aside,
            worker_threads=settings.worker_threads,
            unrequested_gpus=settings.unrequested_gpus,
            scripts_only=settings.scripts_only,
        )
        stores = Stores(self.copies.store, config.stores)
        self.blobs = Blobs(
            node=config.name,
            voters=self.voters,
            directory=local.blob_dir,
            links=self.links,
            stores=stores,
            state=lambda: self.replica.state,
            neighbours=self.copies.neighbours,
            leads=lambda: self.raft.is_leader,
            confirm=self._may_collect_blobs,
        )
        self.unlisted = Unlisted(config, self.blobs.disk)
        self.save_recorder = SaveRecorder(
            stores,
            state=lambda: self.replica.state,
            leads=lambda: self.raft.is_leader and self.registration.done,
        )
        self.datasets = NodeDatasets(
            config,
            blobs=self.blobs,
            links=self.links,
            sandboxes=isolation.sandboxes,
            state=lambda: self.replica.state,
            current=lambda: self.registration.done,
            leader=lambda: self.raft.leader,
            propose=self.proposer.propose,
        )
        self.port_probes = PortProbes(
            node=config.name,
            incarnation=incarnation,
            links=self.links,
            nodes=lambda: self.replica.state.nodes,
            changed=self._local_change,
            witnesses=lambda: self.voters if self.demand.is_large_run() else None,
        )
        self.notices = Notices(config, lambda: self.replica.state)
        self.supervisor = Supervisor(
            local,
            sink=HistorySink(metrics=self.writer.take_metrics, logs=self._take_logs),
            current=lambda: self.registration.done,
            changed=self._local_change,
            arrived=self.barriers.arrive,
            rank_host=lambda: self.port_probes.host,
            notice_s=self.observations.notice_s,
            report_of=self.observations.report,
            copies=self.copies.for_workers,
            sandboxes=isolation.sandboxes,
            folders=FolderService(
                self.blobs,
                node=config.name,
                queue_dir=local.data_dir / "queued-commits",
                remove_containers=remove_containers,
                handover=isolation.files,
                state=lambda: self.replica.state,
                current=lambda: self.registration.done and self.unlisted.has_kept_runs,
                propose=self.proposer.propose,
            ),
        )
        self.loose_files = LooseFilesService(
            config.name,
            data_dir=config.data_dir,
            runs_dir=local.runs_dir,
            store_dir=config.store_dir,
            handover=Handover(self.blobs, self.observations.report),
            state=lambda: self.replica.state,
            current=lambda: self.unlisted.has_kept_runs and not self.agreement.doubt,
            confirm=lambda: self.services.read_barrier(CONFIRM_TIMEOUT_S),
            keep_unlisted=lambda: self.unlisted.blobs(self.replica.state),
            busy=lambda: {
                worker.fact.run_id for worker in self.supervisor.workers() if worker.alive
            },
            propose=self.proposer.propose,
        )
        self.inspection = Inspection(
            config.name,
            self.links,
            relay=lambda: self.raft.leader,
            state=lambda: self.replica.state,
            workers=self.supervisor.workers,
            control_path=self.supervisor.control_path,
            run_dir=local.run_dir,
        )
        self.self_check = SelfCheck(
            config,
            reserve=disk.reserve,
            raft=self.raft,
            links=self.links,
            copies=self.copies,
            blobs=self.blobs,
            search=lambda: self.loose_files.search,
        )
        inventory = InventoryCache(
            config.labels,
            config.secrets_dir,
            lambda: self.replica.state,
            projects=tuple(isolation.sandboxes.settings.users) if isolation.sandboxes else None,
        )
        recipients = Recipients()
        self.reporter = Reporter(
            node=config.name,
            incarnation=incarnation,
            slots=config.slots,
            recipients=lambda report: recipients.of(
                report, self.links.peers, self.voters, self.replica.state, time.monotonic()
            ),
            links=self.links,
            sources=ReporterSources(
                workers=self.supervisor.facts,
                applied_index=lambda: self.replica.state.index,
                level=lambda: self.replica.state.level,
                ready=self._warm,
                unfit=lambda: self.supervisor.unfit,
                unfit_for_adapters=lambda: self.supervisor.unfit_for_adapters,
                condition=self.self_check.now,
                worker_failed=self.self_check.worker_failed,
                torch_warning=lambda: self.supervisor.torch_warning,
                workers_since=lambda: self.supervisor.workers_since,
                state_digest=lambda: self.agreement.comparison.newest,
                reach=self.port_probes.reach,
                inventory=lambda: self.gpus.counted(inventory.current()),
                gpus=lambda: discovery.readings,
                notice_s=self.notices.left_s,
                wants_reports=self.demand.wanted,
                known_keys=self.supervisor.known_keys,
                data_cache_bytes=config.data_cache_bytes,
                must_reserve=lambda: must_reserve(
                    config.name, self.replica.state, self.observations.report
                ),
            ),
            took=self._take_own_report,
            interval_s=lambda: regular_interval_s(
                settings.report_interval_ms / 1000,
                len(self.replica.state.nodes),
                settings.node_timeout_ms / 1000,
            ),
        )
        self.coordinator = Coordinator(
            node=config.name,
            raft=self.raft,
            replica=self.replica,
            observations=self.observations,
            may_decide=lambda: self.registration.done and not self.agreement.doubt,
            is_deleting=lambda directory: self.collector.is_deleting(directory),
            clock=clock,
            propose=self.proposer.propose,
            review=self.inspection.with_stacks,
            take_sight=self.inspection.sight,
            stores=stores,
            settings=CoordinatorSettings(
                detector=detector_settings(settings),
                reconciler=reconciler_settings(settings),
            ),
        )
        self.files = CheckpointFiles(stores, config.data_dir / "exports", self.copies.gatherer)
        self.collector = Collector(
            Stores(config.store_dir, config.stores),  # each node cleans its own "local" store
            state=lambda: self.replica.state,
            leads=lambda: self.raft.is_leader,
            confirm=self._may_collect,
            grace_s=settings.orphan_grace_s,
            node=config.name,
            propose=self.proposer.propose,
        )
        self.notifier = Notifier(
            state=lambda: self.replica.state,
            leads=lambda: self.raft.is_leader and self.registration.done,
            propose=self.proposer.propose,
            clock=clock.now,
        )
        self.heartbeats = Heartbeats(
            self.raft, self.links, lambda: self.replica.state, self.proposer.propose
        )
        self.agreement = DivergenceDetector(self.raft)
        self.stopping = False
        self.services = NodeServices(
            Parts(
                config=config,
                incarnation=incarnation,
                raft=self.raft,
                replica=self.replica,
                proposer=self.proposer,
                links=self.links,
                observations=self.observations,
                demand=self.demand,
                history=self.history,
                writer=self.writer,
                replicator=self.replicator,
                history_placement=self._history_placement,
                stopping=lambda: self.stopping,
                warm=self._warm,
                coordinator=self.coordinator,
                collector=self.collector,
                files=self.files,
                copies=self.copies,
                blobs=self.blobs,
                datasets=self.datasets,
                inspection=self.inspection,
                reporter=self.reporter,
                barriers=self.barriers,
                heartbeats=self.heartbeats,
                agreement=self.agreement,
                notifier=self.notifier,
                archive=self.archive,
            )
        )
        self.autoscaler = autoscaler_for(self.services.parts, self.services.forecaster)
        self.tracking = TrackingService(
            tracking_sources(config, self.services, self.history, clock.now),
            leads=lambda: self.raft.is_leader and self.registration.done,
        )
        self.accounts = NodeAccounts(
            self.services, config.data_dir, auth=config.auth, token_file=config.admin_token_file
        )
        self.http = HttpServer(self.services)
        self._converge_due = asyncio.Event()
        self._broken = asyncio.Event()
        self._breakage: Exception | None = None

    def _build_archive(self) -> NodeArchive:
        from distroml.node.features.archive import NodeArchive  # asyncpg is an extra

        release = self.replicator.forget
        return NodeArchive(self.config, self.replica, self.proposer, self.history, release)

    def _is_active(self, job_id: str) -> bool:
        job = self.replica.state.jobs.get(job_id)
        return job is not None and not job.terminal

    def _history_placement(self) -> Placement:
        state = self.replica.state
        return Placement(state.level, len(state.nodes), self.voters, self.registration.done)

    def _jobs_with_history(self) -> Collection[str]:
        jobs = self.replica.state.jobs
        return ChainMap(jobs, self.archive.pending) if self.archive else jobs

    async def _may_collect(self) -> None:
        """Raise Unavailable unless garbage collection is safe.

        The local state must be current and not suspected of diverging, and no backup may hold deletions.
        """
        await self.services.read_barrier(CONFIRM_TIMEOUT_S)
        if self.agreement.doubt:
            raise Unavailable(self.agreement.doubt)
        check_not_held(self.replica.state)

    async def _may_collect_blobs(self) -> None:
        await self._may_collect()
        await self.unlisted.blobs(self.replica.state)

    def _wire(self) -> None:
        self._intake = ReportIntake(
            voters=self.voters,
            observations=self.observations,
            relay=self.relay,
            demand=self.demand,
            summaries=self.services.job_summaries,
            share_keys=self.supervisor.share_keys,
            took=self._pass_report_on,
            has_news=self.coordinator.kick,
        )
        self.links.subscribe(Channel.PROPOSE, self.proposer.on_forwarded)
        self.links.subscribe(Channel.REPORT, self._take_report)
        self.links.subscribe(Channel.BARRIER, self.barriers.on_frame)
        self.links.subscribe(Channel.HEARTBEAT, self.heartbeats.on_frame)
        self.links.subscribe(Channel.INSPECTION, self.inspection.on_frame)
        self.links.on_link(self._on_link)
        self.replica.listen(self.proposer.on_applied)
        self.replica.listen(self.services.events.applied)
        self.replica.listen(self.services.tally.applied)
        self.replica.listen(self.services.authenticator.applied)
        self.replica.listen(self.accounts.applied)
        self.replica.listen(self._on_applied)
        self.replica.listen(self.coordinator.on_applied)
        self.raft.on_role(lambda status: self._on_role())

    def _own_gpus(self) -> tuple[Gpu, ...]:
        node = self.replica.state.nodes.get(self.config.name) if self.registration.done else None
        return (node and node.gpus) or ()

    def _warm(self) -> bool:
        """Return whether the node is ready to start workers, or has no slots for any."""
        return (self.supervisor.ready and self.gpus.settled) or self.config.slots == 0

    # Callbacks. They record changes and wake other tasks, and must never block.

    def _on_applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        if entry is not None and self.agreement.comparison.due(entry.at) and self.registration.done:
            self.agreement.compare(self.replica.state)
        if only_queues(entry, events):
            return  # a job that has just entered the queue concerns only the coordinator
        self.links.require(self.replica.state.level)
        self.registration.on_applied()
        self.gpus.check()
        self.gpu_health.check()
        self.observations.registered(self.replica.state.nodes)
        self.agreement.comparison.keep(self.replica.state.nodes)
        self._converge_due.set()
        self.collector.on_events(events)
        self.history.expect_readers()
        self.barriers.on_applied()
        self.copies.for_workers.on_applied()
        self.blobs.on_applied(outcome.job_id)
        self.save_recorder.check(outcome.job_id)
        self.datasets.finisher.on_applied(outcome.job_id)
        if superseded := self.registration.superseded():
            self._break(NodeBroken(superseded))
        if self.registration.done and self.config.name not in self.replica.state.nodes:
            self._break(Reincarnate(self.incarnation + 1))  # the node was removed while partitioned
        if self.registration.done and entry is None:
            self.replicator.sweep()  # a Raft snapshot may have removed jobs without events
        for event in events:
            if event.type == "removed" and event.job_id is not None:
                if event.job_id not in self._jobs_with_history():
                    self.replicator.forget(event.job_id)
                self.services.history.forget(event.job_id)

    def _on_registered(self) -> None:
        """Start the work that had to wait for this node's registration.

        From now on, the local state includes everything acknowledged before the node started.
        """
        if self.export:
            self.export.caught_up()
        self.accounts.kick()
        self.gpus.check()
        self.gpu_health.check()
        self.unlisted.runs(self.replica.state)
        warn_if_unconfirmed(self.replica.state)
        self.save_recorder.check()
        self.unlisted.history(self.replica.state)
        self.replicator.sweep()
        self._converge_due.set()
        self.copies.for_workers.on_applied()

    def _break(self, why: Exception) -> None:
        self._breakage = self._breakage or why
        self._broken.set()

    def _on_role(self) -> None:
        if self.raft.failure:
            self._break(NodeBroken(self.raft.failure))
        self._follow_voters()
        self.proposer.on_leader_change()
        self.barriers.on_leader_change()
        self.save_recorder.check()
        self.coordinator.kick()

    def _follow_voters(self) -> None:
        voters = set(self.raft.voters)
        votes = self.config.name in voters
        for shared, current in ((self.voters, voters), (self._relays, set() if votes else voters)):
            shared.update(current)
            shared.intersection_update(current)
        if votes and self.archive is not None:
            self.archive.begin_to_write()

    def _on_link(self, peer: str, up: bool) -> None:
        self.observations.link(peer, up)
        self.port_probes.kick()
        if up:
            self.reporter.kick()
            self.barriers.on_link(peer)
        self.coordinator.kick()

    def _take_report(self, peer: str, frame: bytes) -> None:
        self._intake.on_frame(peer, frame)

    def _pass_report_on(self, report: NodeReport) -> None:
        self.agreement.take(report)
        self.supervisor.take_peer_report(report)
        self.port_probes.take(report)

    def _take_own_report(self, report: NodeReport) -> None:
        self.relay.take_voter(report)
        if self.observations.take_and_compare(report).news or self._changed_locally or is_calm():
            self.coordinator.kick()
        self._changed_locally = False
        self.services.loads.sample_if_due(self.observations.view)
        if self.registration.done:
            self.agreement.compare_at_rest(self.replica.state)

    def _take_logs(self, worker: WorkerFact, lines: list[str]) -> None:
        if self.export:
            self.export.take_logs(worker, lines)
        self.writer.take_logs(worker, lines)

    def _local_change(self) -> None:
        self._changed_locally = True
        self.history.expect_readers()
        self.reporter.kick()
