"""``Parts``, the bundle of node components that is passed to the API's services."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct

from distroml.consensus.proposer import Proposer
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.replica import Replica
from distroml.consensus.transport.peers import PeerLinks
from distroml.node.config.checked import NodeConfig
from distroml.node.divergence import DivergenceDetector
from distroml.node.services.checkpoint_files import CheckpointFiles
from distroml.node.services.datasets import NodeDatasets
from distroml.node.services.report_demand import ReportDemand
from distroml.runtime.agent.barrier_relay import BarrierRelay
from distroml.runtime.agent.history_sink import HistoryWriter
from distroml.runtime.agent.reporter import Reporter
from distroml.runtime.checkpoint.replicas.service import ReplicaService
from distroml.runtime.coordinator.checkpoints.collector import Collector
from distroml.runtime.coordinator.loop import Coordinator
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.worker_groups.heartbeats import Heartbeats
from distroml.runtime.history.placement import Placement
from distroml.runtime.history.replication.service import HistoryReplicator
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.inspection.cluster import Inspection
from distroml.runtime.integrations.webhooks.notifier import Notifier
from distroml.runtime.storage.blobs.service import Blobs

if TYPE_CHECKING:
    from distroml.node.features.archive import NodeArchive


class Parts(Struct, frozen=True, kw_only=True):
    """The parts of a node that the API reads from and writes through."""

    config: NodeConfig
    incarnation: int
    raft: RaftNode
    replica: Replica
    proposer: Proposer
    links: PeerLinks
    observations: Observations
    demand: ReportDemand
    history: HistoryStore
    writer: HistoryWriter
    replicator: HistoryReplicator
    history_placement: Callable[[], Placement]
    stopping: Callable[[], bool]
    warm: Callable[[], bool]
    """Whether workers can be started at once (true for a node without slots)."""
    coordinator: Coordinator
    collector: Collector
    files: CheckpointFiles
    copies: ReplicaService
    blobs: Blobs
    datasets: NodeDatasets
    inspection: Inspection
    reporter: Reporter
    barriers: BarrierRelay
    heartbeats: Heartbeats
    agreement: DivergenceDetector
    notifier: Notifier
    archive: NodeArchive | None
