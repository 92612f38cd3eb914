"""API representations of the cluster: nodes, slots, workers, the leader and a node's health."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from msgspec import Meta, Struct

from distroml.consensus.accounting.inventory import is_handing_over, only_copies_by_node
from distroml.consensus.state import ClusterState
from distroml.http.services import ObservedNode, RaftView
from distroml.http.views.jobs import Pid, Timestamp, WorkerPid, pid_of, timestamp
from distroml.model import GONE, FailureKind, Node, NodeStatus
from distroml.model.accounts import ALL_PROJECTS, Caller, Role
from distroml.model.layout.script_facts import SpareFact
from distroml.model.nodes.host_failures import Exclusion
from distroml.model.nodes.inventory import Inventory
from distroml.model.nodes.loose_files import LooseFiles
from distroml.model.reports import Standby, StepTiming
from distroml.runtime.coordinator.scheduling.pending_reason import named

MemoryUsed = Annotated[int | None, Meta(description="memory in use, out of the node's limit")]
MemoryLimit = Annotated[
    int | None, Meta(description="memory limit of the node's control group or machine")
]
CpuUse = Annotated[
    float | None, Meta(description="utilization of the CPU time available to the node")
]
Cpus = Annotated[float | None, Meta(description="CPUs that the node may use")]


class SetAsideView(Struct, frozen=True, kw_only=True):
    """The reason why a node is excluded after failures, and the projects whose new ranks avoid it."""

    reason: str
    projects: Annotated[list[str], Meta(description="projects of the affected jobs; '*' means all")]
    jobs: Annotated[
        list[str], Meta(description="jobs that failed on the node and are visible to the caller")
    ]


class MarkView(Struct, frozen=True, kw_only=True):
    """An anomaly that a job has blamed on a node."""

    kind: FailureKind
    job_id: str
    project: str
    gpu: Annotated[str | None, Meta(description="UUID of the rank's GPU; null if it had none")]
    at: Timestamp
    expires_at: Timestamp


class NodeView(Struct, frozen=True, kw_only=True):
    """A node's replicated status, combined with its latest report to the responding node."""

    name: str
    status: NodeStatus
    reason: str
    http: Annotated[str, Meta(description="base URL of the node's API")]
    incarnation: Annotated[int, Meta(description="restart counter")]
    slots: int
    slots_used: int
    role: Annotated[
        str, Meta(description="voter, or learner (replicates the log but does not vote)")
    ]
    leader: bool
    self: Annotated[bool, Meta(description="true for the node that responds")]
    connected: bool
    heartbeat_age_s: float | None
    ready: bool
    unfit: Annotated[
        str, Meta(description="why the node cannot start workers; empty if no problem is known")
    ] = ""
    unfit_for_adapters: Annotated[
        str, Meta(description="why adapters cannot use the node's torch; scripts can still run")
    ] = ""
    torch_warning: Annotated[
        str,
        Meta(
            description="why some jobs may fail with the node's torch; empty if no problem is known"
        ),
    ] = ""
    drained: Annotated[
        bool,
        Meta(
            description="whether the node was drained by request; independent of status, and lasts until it is undrained"
        ),
    ] = False
    set_aside: Annotated[
        SetAsideView | None,
        Meta(
            description="details if the node is excluded for a project visible to the caller; otherwise null"
        ),
    ] = None
    marks: Annotated[
        list[MarkView],
        Meta(
            description="anomalies attributed to the node in projects visible to the caller, oldest first"
        ),
    ] = []
    labels: Annotated[dict[str, str], Meta(description="labels that the node last reported")] = {}
    gpus: Annotated[int | None, Meta(description="number of GPUs; null if unknown")] = None
    packages: Annotated[
        dict[str, bool], Meta(description="whether each optional package is installed")
    ] = {}
    secrets: Annotated[
        dict[str, list[str]] | None,
        Meta(
            description="names of the node's secrets, by project visible to the caller; null if unknown"
        ),
    ] = None
    only_copies: Annotated[
        int, Meta(description="directories of loose files that no other node has")
    ] = 0
    handing_over: Annotated[
        bool, Meta(description="whether the drained node is still finding or copying loose files")
    ] = False
    draining: bool
    notice_s: Annotated[
        float | None,
        Meta(
            description="seconds until ranks must have left the node; null without a termination notice"
        ),
    ] = None
    applied_index: int | None
    memory_bytes: MemoryUsed
    memory_limit_bytes: MemoryLimit
    cpu_percent: CpuUse
    cpus: Cpus
    ranks_at: Annotated[
        str | None,
        Meta(
            description="address at which the node's ranks accept connections from other nodes; null if not yet probed or not needed"
        ),
    ]
    apart_from: Annotated[
        list[str],
        Meta(
            description="nodes that this node's ranks cannot connect to, so no job spans both; '*' means all others"
        ),
    ]
    disk_bytes: Annotated[int | None, Meta(description="size of the node's fullest disk")] = None
    disk_free_bytes: int | None = None
    version: Annotated[str | None, Meta(description="DistroML version; null if unknown")] = None
    registered_at: Timestamp
    changed_at: Timestamp


class NodeList(Struct, frozen=True):
    """All registered nodes, sorted by name."""

    nodes: list[NodeView]


class ClusterWorker(Struct, frozen=True, kw_only=True):
    """One worker process, as its agent reports it."""

    job_id: str
    job_name: str | None
    run_id: str
    generation: int
    current: Annotated[
        bool, Meta(description="false for a spare, or a worker of a past generation")
    ]
    rank: int
    worker: Annotated[int, Meta(description="id of the worker process on its node")]
    node: str
    pid: Pid
    worker_pid: WorkerPid
    phase: str
    step: int
    epoch: int
    started_at: Timestamp | None
    timing: Annotated[
        StepTiming | None,
        Meta(description="breakdown of step time; null until the worker has trained"),
    ]
    spare: Annotated[
        SpareFact | None,
        Meta(description="the rank for which a script's spare prepares; null for other workers"),
    ] = None
    standby: Annotated[
        Standby | None,
        Meta(description="the standby processes of a script's rank or spare; null if none"),
    ] = None


class WorkerList(Struct, frozen=True):
    """The reported worker processes, sorted by job, generation and rank."""

    workers: list[ClusterWorker]


class Slots(Struct, frozen=True, kw_only=True):
    """Counts of worker slots on live nodes. Each worker occupies one slot."""

    total: int
    used: int
    free: int


class NodeResources(Struct, frozen=True, kw_only=True):
    """The slot, memory and CPU usage of one node."""

    name: str
    status: NodeStatus
    slots: Slots
    memory_bytes: MemoryUsed
    memory_limit_bytes: MemoryLimit
    cpu_percent: CpuUse
    cpus: Cpus


class GpuCounts(Struct, frozen=True, kw_only=True):
    """Counts of the registered GPUs on running nodes."""

    total: int = 0
    used: Annotated[int, Meta(description="GPUs used by ranks of any project")] = 0
    out_of_use: Annotated[
        int, Meta(description="GPUs that are drained, suspect, quarantined or missing")
    ] = 0


class ResourcesView(Struct, frozen=True, kw_only=True):
    """Slots of the cluster and of each node, and jobs by status."""

    slots: Slots
    nodes: list[NodeResources]
    jobs: dict[str, int]
    workers: Annotated[int, Meta(description="worker processes reported")]
    gpus: GpuCounts = GpuCounts()


class LeaderView(Struct, frozen=True, kw_only=True):
    """The Raft leader and term, as the responding node knows them."""

    leader: Annotated[str | None, Meta(description="name of the leader; null during an election")]
    term: int
    url: str | None
    self: str
    is_self: bool
    commit_index: int
    applied_index: int


class DigestView(Struct, frozen=True, kw_only=True):
    """A hash of the responding node's replicated state. All nodes have the same hash at the same index."""

    self: str
    index: Annotated[int, Meta(description="last log index applied to the state")]
    sha256: str


class HealthView(Struct, frozen=True, kw_only=True):
    """The health of the responding node. HTTP 200 means only that its process is up, so check ``status``."""

    status: Annotated[str, Meta(description="ok, or degraded with a reason")]
    reason: str
    ready: bool
    node: str
    version: str
    leader: str | None
    role: str
    term: int
    commit_index: int
    applied_index: int
    details: dict[str, Any]


class ReadyView(Struct, frozen=True):
    """The response of a node that is ready to serve requests."""

    ready: bool
    node: str
    leader: str | None
    applied_index: int


def node_views(
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    raft: RaftView,
    self_name: str,
    caller: Caller,
    now: float,
) -> NodeList:
    """Build the list of all registered nodes, sorted by name."""
    used, loose = state.slots_used(), only_copies_by_node(state)
    return NodeList(
        [
            node_view(
                node,
                observed,
                raft,
                self_name,
                caller,
                used.get(name, 0),
                now,
                state=state,
                only_copies=loose.get(name, ()),
            )
            for name, node in sorted(state.nodes.items())
        ]
    )


def node_view(
    node: Node,
    observed: Mapping[str, ObservedNode],
    raft: RaftView,
    self_name: str,
    caller: Caller,
    slots_used: int,
    now: float,
    *,
    state: ClusterState,
    only_copies: Sequence[LooseFiles],
) -> NodeView:
    """Build the API representation of a node, omitting details of projects that the caller cannot see.

    ``only_copies`` lists the uncommitted files that exist only on this node.
    """
    name, observation = node.name, _current(node, observed)
    report = observation.report if observation else None
    inventory = report.inventory if report else Inventory()
    disk = report.fullest_disk if report else None
    return NodeView(
        name=name,
        status=node.status,
        reason=node.reason,
        http=node.http,
        incarnation=node.incarnation,
        slots=node.slots,
        slots_used=slots_used,
        role="voter" if name in raft.voters else "learner",
        leader=name == raft.leader,
        self=name == self_name,
        connected=observation.connected if observation else False,
        heartbeat_age_s=round(observation.age_s, 3) if observation else None,
        ready=report.ready if report else False,
        unfit=(report.unfit or report.broken) if report else "",
        unfit_for_adapters=report.unfit_for_adapters if report else "",
        torch_warning=report.torch_warning if report else "",
        drained=node.drained,
        set_aside=set_aside_view(node, caller),
        marks=_marks(node, caller, now),
        labels=inventory.labels if report else node.labels,
        gpus=inventory.gpus,
        packages=inventory.packages,
        secrets=_secret_names(inventory, caller),
        only_copies=len(only_copies),
        handing_over=is_handing_over(state, node, report, only_copies),
        draining=report.draining if report else node.status is NodeStatus.DRAINING,
        notice_s=report.notice_s if report and node.status is NodeStatus.DRAINING else None,
        applied_index=report.applied_index if report else None,
        memory_bytes=report.memory_bytes if report else None,
        memory_limit_bytes=(report.memory_limit_bytes or None) if report else None,
        cpu_percent=report.cpu_percent if report else None,
        ranks_at=(report.reach.host or None) if report else None,
        apart_from=list(report.reach.apart) if report else [],
        cpus=(report.cpus or None) if report else None,
        disk_bytes=disk.size_bytes if disk else None,
        disk_free_bytes=disk.free_bytes if disk else None,
        version=(report.version or None) if report else None,
        registered_at=timestamp(node.registered_at),
        changed_at=timestamp(node.changed_at),
    )


def set_aside_view(node: Node, caller: Caller) -> SetAsideView | None:
    """Describe why a node is excluded for projects visible to the caller, or return None if it is not."""
    failures = node.failures
    is_for_all = ALL_PROJECTS in failures.aside_for
    projects = [
        project for project in failures.aside_for if is_for_all or caller.may(Role.READ, project)
    ]
    faulty_for = [project for project in failures.faulty_for if caller.may(Role.READ, project)]
    if not projects:
        return _faulty_view(node, faulty_for) if faulty_for else _excluded_view(node, caller)
    failed = (failure for failure in failures.failed_jobs if failures.is_aside_for(failure.project))
    jobs = [failure.job_id for failure in failed if caller.may(Role.READ, failure.project)]
    scope = "" if is_for_all else f" for project{'s'[: len(projects) > 1]} {', '.join(projects)}"
    job_list = f" ({named(jobs)})" if jobs else ""
    reason = (
        f"excluded{scope}: different jobs failed here and not on other nodes{job_list}. "
        f"'distroml drain {node.name} --undo' takes it back"
    )
    projects += [project for project in faulty_for if not failures.is_aside_for(project)]
    return SetAsideView(reason=reason, projects=projects, jobs=jobs)


def _excluded_view(node: Node, caller: Caller) -> SetAsideView | None:
    exclusions = [
        exclusion
        for exclusion in node.failures.exclusions
        if caller.may(Role.READ, exclusion.project)
    ]
    if not exclusions:
        return None
    scope = "; and ".join(map(describe_exclusion, exclusions))
    return SetAsideView(
        reason=f"excluded {scope}. 'distroml drain {node.name} --undo' takes it back sooner",
        projects=sorted({exclusion.project for exclusion in exclusions}),
        jobs=list(
            dict.fromkeys(job_id for exclusion in exclusions for job_id in exclusion.job_ids)
        ),
    )


def describe_exclusion(exclusion: Exclusion) -> str:
    """Describe for whom a host is excluded, for how long and why."""
    jobs = named(exclusion.job_ids)
    if exclusion.user is None:
        return f"for job {jobs} until that ends: it got wrong results here repeatedly"
    user = f"{exclusion.user} in " if exclusion.user else ""
    return f"for {user}project {exclusion.project}, for a day: different jobs failed here and not on other nodes ({jobs})"


def _faulty_view(node: Node, projects: list[str]) -> SetAsideView:
    marks = (mark for mark in node.failures.marks if mark.is_fault and mark.project in projects)
    jobs = list(dict.fromkeys(mark.job_id for mark in marks))
    job_list = f" ({named(jobs)})" if jobs else ""
    reason = (
        f"excluded for project{'s'[: len(projects) > 1]} {', '.join(projects)}: it has given wrong results "
        f"repeatedly{job_list}. 'distroml drain {node.name} --undo' takes it back"
    )
    return SetAsideView(reason=reason, projects=projects, jobs=jobs)


def _marks(node: Node, caller: Caller, now: float) -> list[MarkView]:
    return [
        MarkView(
            kind=mark.kind,
            job_id=mark.job_id,
            project=mark.project,
            gpu=mark.gpu or None,
            at=timestamp(mark.at),
            expires_at=timestamp(mark.expires_at),
        )
        for mark in node.failures.marks_at(now)
        if caller.may(Role.READ, mark.project)
    ]


def _secret_names(inventory: Inventory, caller: Caller) -> dict[str, list[str]] | None:
    if inventory.secrets is None:
        return None
    return {
        project: list(names)
        for project, names in inventory.secrets.items()
        if caller.may(Role.READ, project)
    }


def worker_list(state: ClusterState, observed: Mapping[str, ObservedNode]) -> WorkerList:
    """List every worker process that agents report, sorted by job, generation and rank."""
    workers = []
    for name, node in observed.items():
        for fact in node.report.workers:
            job = state.jobs.get(fact.job_id)
            workers.append(
                ClusterWorker(
                    job_id=fact.job_id,
                    job_name=job.name if job else None,
                    run_id=fact.run_id,
                    generation=fact.generation,
                    current=job is not None and fact.generation in job.generation_numbers,
                    rank=fact.rank,
                    worker=fact.worker,
                    node=name,
                    pid=pid_of(job, fact),
                    worker_pid=fact.pid,
                    phase=fact.phase.value,
                    step=fact.step,
                    epoch=fact.epoch,
                    started_at=timestamp(fact.started_at) if fact.started_at else None,
                    timing=fact.timing,
                    spare=fact.spare if fact.ended_at is None else None,
                    standby=fact.standby if fact.ended_at is None else None,
                )
            )
    workers.sort(key=lambda w: (w.job_id, w.generation, w.rank, w.node, w.worker))
    return WorkerList(workers)


def resources_view(state: ClusterState, observed: Mapping[str, ObservedNode]) -> ResourcesView:
    """Summarize the cluster's slots, in total and per node, with counts of jobs, workers and GPUs."""
    used = state.slots_used()
    nodes = []
    total = taken = 0
    for name, node in sorted(state.nodes.items()):
        observation = _current(node, observed)
        unfit = observation is not None and (observation.report.unfit or observation.report.broken)
        serves = node.status is NodeStatus.ALIVE and not node.failures.is_aside_for(ALL_PROJECTS)
        offered = node.slots if serves and not unfit else 0
        busy = used.get(name, 0)
        total += offered
        taken += min(busy, offered)
        nodes.append(
            NodeResources(
                name=name,
                status=node.status,
                slots=Slots(total=offered, used=busy, free=max(0, offered - busy)),
                memory_bytes=observation.report.memory_bytes if observation else None,
                memory_limit_bytes=(observation.report.memory_limit_bytes or None)
                if observation
                else None,
                cpu_percent=observation.report.cpu_percent if observation else None,
                cpus=(observation.report.cpus or None) if observation else None,
            )
        )
    return ResourcesView(
        slots=Slots(total=total, used=taken, free=total - taken),
        nodes=nodes,
        jobs={status.value: count for status, count in state.counts().items()},
        workers=sum(len(node.report.workers) for node in observed.values()),
        gpus=_gpu_counts(state),
    )


def _gpu_counts(state: ClusterState) -> GpuCounts:
    running = (node for node in state.nodes.values() if node.status not in GONE)
    gpus = [(node.name, gpu) for node in running for gpu in node.gpus or ()]
    used = state.gpus_used() if gpus else {}
    return GpuCounts(
        total=len(gpus),
        used=sum((name, gpu.uuid) in used for name, gpu in gpus),
        out_of_use=sum(not gpu.is_usable for _, gpu in gpus),
    )


def leader_view(state: ClusterState, raft: RaftView, self_name: str) -> LeaderView:
    """Build the API representation of the Raft leader, including the URL of its API."""
    node = state.nodes.get(raft.leader) if raft.leader else None
    return LeaderView(
        leader=raft.leader,
        term=raft.term,
        url=node.http if node else None,
        self=self_name,
        is_self=raft.leader == self_name,
        commit_index=raft.commit_index,
        applied_index=raft.applied_index,
    )


def _current(node: Node, observed: Mapping[str, ObservedNode]) -> ObservedNode | None:
    """Return the node's latest report, or None if there is none from its current incarnation."""
    observation = observed.get(node.name)
    return (
        observation if observation and observation.report.incarnation >= node.incarnation else None
    )
