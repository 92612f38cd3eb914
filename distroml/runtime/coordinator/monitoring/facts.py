"""The leader's observations of nodes and workers, which the reconciler reads besides the replicated state.

The coordinator calls ``look`` once per reconciler pass (a *turn*) with the health and newest report of every node. The
resulting ``Facts`` also record when each job's status or failure was first seen. A new leader rebuilds them from
scratch, which only restarts bounded timeouts.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import Generation, Job, JobStatus, Member, Node, NodeStatus
from distroml.model.jobs.evidence.replicas import Rounding
from distroml.model.reports import Former, NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.runtime.coordinator.monitoring.hangs.deadlines import HangSettings, waits_for_data
from distroml.runtime.coordinator.monitoring.hangs.pauses import Pause, Sight, followed
from distroml.runtime.coordinator.monitoring.node_clocks import on_our_clock

MUTE_S = 1.5
"""The time without a word after which a worker counts as silent; three of its pulses."""


class Now(Struct, frozen=True, gc=False):
    """The current time, sampled once per reconciler pass."""

    wall_s: float
    """Unix seconds, for timestamps that users see."""
    monotonic_s: float
    """The leader's monotonic clock; measures waits."""


class RestartPolicy(StrEnum):
    """The policy for which failures of a script lead to a restart.

    Under ``EXTERNAL`` and ``COUNTED``, a job without ``hang_limit_s`` hangs only if all of its ranks wait.
    """

    PROGRESS = "progress"
    """Restart after any failure that may not recur, up to ``max_restarts`` in a row without progress."""
    EXTERNAL = "external"
    """Restart as under ``PROGRESS``, except after a failure that the script caused itself."""
    COUNTED = "counted"
    """Restart after any failure, up to ``max_restarts`` in total, as torchrun does."""


class ReconcilerSettings(Struct, frozen=True, gc=False, kw_only=True):
    """The reconciler's timeouts and limits, in seconds on the leader's monotonic clock unless noted."""

    start_deadline_s: float = 120.0
    """The time allowed for a new generation to start training; state transfer progress resets it."""
    script_start_deadline_s: float = 3600.0
    """The start deadline of a script or own-stack job while it installs packages or fetches files."""
    script_restarts: RestartPolicy = RestartPolicy.PROGRESS
    stop_deadline_s: float = 300.0
    """The time allowed for all ranks to finish after a stop request; hashing progress resets it."""
    limit_wait_s: float = 10.0
    """How long a run that must end or pause during recovery waits for slots to save its ranks' state."""
    echo_wait_s: float = 0.5
    """How long to wait for the root cause when only secondary errors are visible."""
    suspect_echo_wait_s: float = 3.5
    """The wait for a root cause while a node is SUSPECT; longer than the failure detector needs."""
    gone_worker_wait_s: float = 2.0
    """How long an agent may omit a previously training worker from its reports before it counts as
    gone."""
    unspawned_wait_s: float = 20.0
    """How long an agent may omit a newly assigned worker from its reports before it counts as gone."""
    commit_wait_s: float = 5.0
    """How long a recovery without survivors waits for the commit of a checkpoint that was complete before."""
    checkpoint_wait_s: float = 600.0
    """How long a run waits for nodes that may have its checkpoint before it resumes from an older one (wall clock)."""
    final_checkpoint_wait_s: float = 60.0
    """How long a finished run waits for its final checkpoint to be complete."""
    final_commit_wait_s: float = 180.0
    """How long a stopping, pausing or moving run waits for its complete checkpoint to be committed."""
    final_return_wait_s: float = 10.0
    """How long to wait for a lost node with the only copy of a final shard; covers an agent restart."""
    checkpoint_deadline_s: float = 600.0
    """The time allowed between a checkpoint's first and last durable shard."""
    settle_s: float = 3.0
    """How long placement waits for the first report of each node, after an election or a registration."""
    whole_nodes: bool = False
    """Whether scripts take either all slots of a node or none."""
    whole_node_wait_s: float = 60.0
    """How long a whole-node script waits for a live node's slots before starting without that node."""
    return_wait_s: float = 60.0
    """How long a lost node's slots still count when deciding whether a job stays at the head of the queue.

    The time runs from the loss on the wall clock, but ends at the latest this long after the leader saw the loss.
    """
    other_host_wait_s: float = 600.0
    """How long a run waits for slots on other nodes than those on which it kept failing."""
    backoff_base_s: float = 0.1
    """Pause before the first restart of a run that made no progress; doubles with each further such
    restart."""
    backoff_limit_s: float = 30.0
    grow_pause_s: float = 3.0
    """The minimum age of a generation before its job may grow."""
    agent_grace_s: float = 10.0
    """How long a lost node keeps ranks that are evidently still training, in case its agent comes
    back."""
    regrow_pause_s: float = 30.0
    """The pause before growing after a planned change that failed or removed ranks."""
    rehearsal_wait_s: float = 600.0
    """How long a script's ranks that must move train on while spares rehearse as them (wall clock)."""
    hang: HangSettings = HangSettings()


class NodeFacts(Struct, frozen=True, gc=False, kw_only=True):
    """One node as this leader sees it."""

    health: Health
    reason: str
    incarnation: int
    """The last reported incarnation, or the registered one if the node has not reported."""
    report: NodeReport | None = None
    """The node's newest report, retained even after the node is lost."""
    connected: bool = True
    """Whether the node's connection is open; it closes if the process exits or the network fails."""
    may_be_cut_off: bool = False
    """Whether a silent node may still run. It does not if it closed its connection, as a process that exits does."""
    heard_at: float | None = None
    """The arrival time of the last report, in Unix seconds on this leader's clock."""
    behind_s: float = 0.0
    """Offset that converts the times in its report to this leader's clock."""
    revision: int = 0
    """A counter that changes when a report differs in more than step progress; 0 if unknown."""

    def holds(self, member: Member) -> bool:
        """Return whether the node's report covers workers assigned to ``member.incarnation``."""
        return self.report is not None and reported_to_hold(self.report, member)


def reported_to_hold(report: NodeReport, member: Member) -> bool:
    """Return whether the reporting agent spawned or adopted the workers of ``member.incarnation``."""
    since = report.workers_since or report.incarnation
    return since <= member.incarnation <= report.incarnation


class NodeFirstSeen(Struct, frozen=True, gc=False, kw_only=True):
    """When this leader first saw a registered node in its current state (monotonic seconds).

    The log's timestamps come from the proposer's clock, which may be an hour off.
    """

    incarnation: int
    status: NodeStatus
    since_s: float
    """When this incarnation was first seen."""
    status_since_s: float
    """When this status was first seen in this incarnation."""


class FirstSeen(Struct, frozen=True, gc=False, kw_only=True):
    """When this leader first saw a job in its current state (monotonic seconds)."""

    status: JobStatus
    generation: int
    since_s: float
    """When this status was first seen in this generation."""
    generation_since_s: float
    index: int
    """Log index of the job's last change when the generation was first seen."""
    failing_since_s: float | None = None
    """When a failed worker was first seen in this generation."""
    outage_s: tuple[float, float] | None = None
    """The first and last time of the latest period in which a host of a script's ranks was not heard."""
    mute_at_s: float | None = None
    """When the worker of a script's rank was last seen to be silent."""
    finished_since_s: float | None = None
    """When all ranks were first seen to have finished."""
    steps: int = 0
    """Sum of all ranks' steps and of scripts' other signs of progress; grows while they work."""
    evaluating: int = 0
    """The number of ranks that are evaluating."""
    still_since_s: float = 0.0
    """When ``steps`` or ``evaluating`` last changed."""
    starved_at_s: float | None = None
    """When a rank was last seen to wait for a registered dataset; deadlines count from there."""
    shards_since_s: dict[int, float] = {}
    """When the first durable shard was seen, by checkpoint step."""
    roundings: dict[int, tuple[str, Rounding]] = {}
    """The node on which each rank of a script was seen in an earlier generation, and how it rounded there."""
    abandoned_since_s: dict[int, float] = {}
    """When a rank or the manifest writer was first seen to give up, by checkpoint step."""

    def fed_since_s(self, since_s: float) -> float:
        """Return the later of ``since_s`` and the end of the last wait for data."""
        return since_s if self.starved_at_s is None else max(since_s, self.starved_at_s)


CheckpointKey = tuple[str, int, int]
"""A checkpoint's identity: (job id, generation, step)."""


class Facts(Struct, frozen=True, gc=False, kw_only=True):
    """Everything that the leader has observed outside the replicated state, as of one reconciler pass."""

    nodes: dict[str, NodeFacts]
    node_sightings: dict[str, NodeFirstSeen] = {}
    sightings: dict[str, FirstSeen] = {}
    pauses: dict[str, Pause] = {}
    """The time since the last step of each script that has ranks."""
    observed_s: float = 0.0
    """When these facts were collected (monotonic)."""
    writing: frozenset[CheckpointKey] = frozenset()
    """Manifests that the coordinator is writing or has written and not yet seen committed."""
    write_failures: dict[CheckpointKey, str] = {}
    """Checkpoints that the coordinator gave up committing, with the reason."""
    began_s: Mapping[str, float] = {}
    """When (monotonic seconds) runs last left the queue, by job."""
    full: frozenset[str] = frozenset()
    """Projects that have reached their storage quota."""
    skipped: frozenset[str] = frozenset()
    """Running jobs that this pass skips (see ``rotation``); their ``sightings`` come from an earlier pass."""
    ranks: dict[tuple[str, str, int], dict[int, WorkerFact]] = {}
    """A per-turn cache of ``ranks_of``, keyed by job id, run id and generation."""


def look(
    previous: Facts | None,
    state: ClusterState,
    nodes: Mapping[str, NodeFacts],
    now: Now,
    *,
    writing: frozenset[CheckpointKey] = frozenset(),
    write_failures: Mapping[CheckpointKey, str] | None = None,
    began_s: Mapping[str, float] | None = None,
    full: frozenset[str] = frozenset(),
    skipped: frozenset[str] = frozenset(),
    sights: Mapping[str, Sight] | None = None,
) -> Facts:
    """Build the facts for one reconciler pass, carrying first-seen times over from ``previous``, if any."""
    seen = previous.sightings if previous else {}
    seen_nodes = previous.node_sightings if previous else {}
    facts = Facts(
        nodes=dict(nodes),
        node_sightings={
            name: _node_sighting(seen_nodes.get(name), node, now.monotonic_s)
            for name, node in state.nodes.items()
        },
        observed_s=now.monotonic_s,
        writing=writing,
        write_failures=dict(write_failures or {}),
        began_s=began_s or {},
        full=full,
        skipped=skipped,
    )
    for job in state.active_jobs():
        before = seen.get(job.job_id)
        if before is None or job.job_id not in skipped:
            before = _sighting(before, job, facts, now.monotonic_s)
        facts.sightings[job.job_id] = before
        pause = previous.pauses.get(job.job_id) if previous else None
        if job.spec.script is not None and job.generation and job.job_id not in skipped:
            pause = _pause(pause, job, job.generation, facts, (sights or {}).get(job.job_id))
        if pause is not None:
            facts.pauses[job.job_id] = pause
    return facts


def _pause(
    before: Pause | None, job: Job, generation: Generation, facts: Facts, sight: Sight | None
) -> Pause:
    hosts = {member.node for member in generation.members} if sight else set()
    reports = (facts.nodes[name].report for name in hosts if name in facts.nodes)
    readings = [report.gpus for report in reports if report and report.gpus]
    ranks = ranks_of(job, generation, facts)
    return followed(before, generation.number, ranks, readings, sight, facts.observed_s)


def sighting_of(job: Job, facts: Facts) -> FirstSeen:
    """Return a job's first-seen times, even if the job changed after the facts were collected."""
    seen = facts.sightings.get(job.job_id)
    if seen and (seen.status, seen.generation) == (job.status, job.generation_number):
        return seen
    return _sighting(seen, job, facts, facts.observed_s)


def run_duration_s(job: Job, facts: Facts, now: Now) -> float:
    """Return a run's total duration, including recoveries but not pauses; 0 before it starts."""
    return (job.release.ran_s if job.release else 0.0) + admitted_s(job, facts, now)


def admitted_s(job: Job, facts: Facts, now: Now) -> float:
    """Return the seconds since a run last left the queue, or 0 if it has not."""
    if job.admitted_at is None:
        return 0.0
    began_s = facts.began_s.get(job.job_id)
    if began_s is None:
        return max(0.0, now.wall_s - job.admitted_at)
    return now.monotonic_s - began_s


def node_sighting_of(node: Node, facts: Facts) -> NodeFirstSeen:
    """Return when a node's current incarnation and status were first seen."""
    return _node_sighting(facts.node_sightings.get(node.name), node, facts.observed_s)


def members_facts(job: Job, facts: Facts) -> dict[int, WorkerFact]:
    """Return the reported state of each rank of a job's newest generation, ignoring stale reports."""
    return ranks_of(job, job.generation, facts) if job.generation else {}


def ranks_of(job: Job, generation: Generation, facts: Facts) -> dict[int, WorkerFact]:
    """Return the reported state of each rank of ``generation``, ignoring stale reports."""
    wanted = (job.job_id, job.run_id, generation.number)
    known = facts.ranks.get(wanted)
    if known is None:
        known = facts.ranks[wanted] = _ranks_of(generation, wanted, facts)
    return known


def _ranks_of(
    generation: Generation, wanted: tuple[str, str, int], facts: Facts
) -> dict[int, WorkerFact]:
    places = {member.rank: member for member in generation.members}
    by_rank: dict[int, WorkerFact] = {}
    for name in {member.node for member in generation.members}:
        node = facts.nodes.get(name)
        for fact in node.report.workers if node and node.report else ():
            if (fact.job_id, fact.run_id, fact.generation) != wanted:
                continue
            place = places.get(fact.rank)
            if node and place and place.node == name and node.holds(place):
                by_rank[fact.rank] = on_our_clock(fact, node.behind_s) if node.behind_s else fact
    return dict(sorted(by_rank.items()))


def workers_by_rank(job: Job, generation: Generation, facts: Facts) -> dict[int, WorkerFact]:
    """Map each rank of ``generation`` to the worker that has it or will after the planned change."""
    seen = dict(ranks_of(job, generation, facts))
    if job.outgoing is None or generation.number == job.outgoing.number:
        return seen
    before = ranks_of(job, job.outgoing, facts)
    for rank, former in _former_ranks(job.outgoing, generation).items():
        if rank not in seen and former in before:
            seen[rank] = before[former]
    return seen


def _former_ranks(outgoing: Generation, generation: Generation) -> dict[int, int]:
    """Map each carried-over rank of a planned generation to its previous rank, as the agents
    renumber them."""
    former: dict[int, int] = {}
    places = {member.rank: member.node for member in outgoing.members}
    moving = {rank: node for rank, node in places.items() if rank >= len(generation.members)}
    for member in sorted(generation.members, key=lambda member: member.rank):
        if member.rank in generation.joining:
            continue
        rank: int | None = member.rank
        if places.get(member.rank) != member.node:
            rank = min(
                (old_rank for old_rank, node in moving.items() if node == member.node), default=None
            )
        if rank is not None:
            former[member.rank] = rank
            moving.pop(rank, None)
    return former


def workers_of(job: Job, facts: Facts) -> Iterator[tuple[str, WorkerFact]]:
    """Yield (node name, reported state) for every worker of a job, in any generation."""
    for name in sorted(facts.nodes):
        report = facts.nodes[name].report
        for fact in report.workers if report else ():
            if fact.job_id == job.job_id:
                yield name, fact


def has_failed(fact: WorkerFact) -> bool:
    """Return whether a worker has exited or failed without an outcome."""
    if fact.outcome is not None:
        return False
    ended = fact.exit_code is not None or fact.phase in (WorkerPhase.FAILED, WorkerPhase.EXITED)
    return ended or fact.failure is not None


def has_dropped_out(fact: WorkerFact) -> bool:
    """Return whether a worker has failed, or has left its generation to wait for the next one."""
    return has_failed(fact) or fact.phase is WorkerPhase.PARKED


def _node_sighting(before: NodeFirstSeen | None, node: Node, now_s: float) -> NodeFirstSeen:
    if before is None or before.incarnation != node.incarnation:
        return NodeFirstSeen(
            incarnation=node.incarnation, status=node.status, since_s=now_s, status_since_s=now_s
        )
    if before.status is not node.status:
        return replace(before, status=node.status, status_since_s=now_s)
    return before


def _sighting(before: FirstSeen | None, job: Job, facts: Facts, now_s: float) -> FirstSeen:
    if before is None or before.generation != job.generation_number:
        before = FirstSeen(
            status=job.status,
            generation=job.generation_number,
            since_s=now_s,
            generation_since_s=now_s,
            index=job.change_index,
            still_since_s=now_s,
            roundings=(before.roundings if before else {}) | _roundings(job, facts),
        )
    same = before.status is job.status
    if same and job.generation is None:
        return before  # it has never had workers, like the hundreds that may wait with it
    generations = [
        generation for generation in (job.generation, job.outgoing) if generation is not None
    ]
    by_generation = [ranks_of(job, generation, facts) for generation in generations]
    seen = [fact for ranks in by_generation for fact in ranks.values()]
    failing = any(has_dropped_out(fact) for fact in seen)
    finished = any(
        len(ranks) == len(generation.members) and all(fact.outcome for fact in ranks.values())
        for generation, ranks in zip(generations, by_generation, strict=True)
    )
    numbers = {generation.number for generation in generations}
    left = [fact.former for fact in seen if fact.former and fact.former.generation in numbers]
    saved: list[WorkerFact | Former] = [*seen, *left]
    durable = {shard.step for fact in saved for shard in fact.shards}
    abandoned = {step for fact in saved for step, _ in fact.abandoned}
    steps = sum(fact.step + fact.signs_of_life for fact in seen)
    # That a script evaluates is guessed from its use of the CPU, which may waver while it hangs.
    has_own_limit = job.spec.script is not None and job.spec.hang_limit_s is not None
    evaluating = 0 if has_own_limit else sum(fact.evaluating for fact in seen)
    still = same and (steps, evaluating) == (before.steps, before.evaluating)
    abandoned |= {
        step
        for job_id, number, step in facts.write_failures
        if job_id == job.job_id and number in numbers
    }
    if job.spec.script is not None and job.generation is not None:
        before = _with_silences(before, job.generation, seen, facts, now_s)
    return replace(
        before,
        status=job.status,
        since_s=before.since_s if same else now_s,
        failing_since_s=_first(before.failing_since_s, failing, now_s),
        steps=steps,
        evaluating=evaluating,
        still_since_s=before.still_since_s if still else now_s,
        starved_at_s=now_s if any(map(waits_for_data, seen)) else before.starved_at_s,
        finished_since_s=_first(before.finished_since_s, finished, now_s),
        shards_since_s=_firsts(before.shards_since_s, durable, now_s),
        abandoned_since_s=_firsts(before.abandoned_since_s, abandoned, now_s),
    )


def _roundings(job: Job, facts: Facts) -> dict[int, tuple[str, Rounding]]:
    """Return how the ranks of earlier generations have rounded. A lost node's last report stays until it is removed."""
    if job.spec.script is None or job.generation_number < 2:
        return {}
    return {
        fact.rank: (node, fact.script.comparisons.rounding)
        for node, fact in sorted(workers_of(job, facts), key=lambda seen: seen[1].generation)
        if fact.run_id == job.run_id and 0 < fact.generation < job.generation_number
        if fact.script and fact.script.comparisons and fact.script.comparisons.rounding
    }


def _with_silences(
    before: FirstSeen, generation: Generation, seen: list[WorkerFact], facts: Facts, now_s: float
) -> FirstSeen:
    """Note the hosts and workers that are silent now, since they may explain an error that is judged later."""
    nodes = (facts.nodes.get(member.node) for member in generation.members)
    if any(node is not None and node.health is not Health.ALIVE for node in nodes):
        first_s, last_s = before.outage_s or (now_s, now_s)
        before = replace(before, outage_s=(first_s if now_s - last_s <= MUTE_S else now_s, now_s))
    if any(fact.silent_s > MUTE_S and not has_dropped_out(fact) for fact in seen):
        before = replace(before, mute_at_s=now_s)
    return before


def _first(before: float | None, holds: bool, now_s: float) -> float | None:
    if not holds:
        return None
    return now_s if before is None else before


def _firsts(before: Mapping[int, float], steps: set[int], now_s: float) -> dict[int, float]:
    return {step: before.get(step, now_s) for step in sorted(steps)}
