"""The next scaling step for each pool and host. Pure, except that it updates the given timers.

Only hosts that a pool requested or adopted are affected. No host is terminated while it is a voter, has a worker, or
holds the only copy of some data.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Set
from typing import Final, NamedTuple

from msgspec import Struct

from distroml.common.backoff import Backoff
from distroml.consensus.state import ClusterState
from distroml.model import GONE, JobStatus, Node
from distroml.model.commands import VacateGeneration
from distroml.model.commands.pools import MoveHosts, NotePool
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.pools import (
    BROKE_EARLY,
    COMING,
    LATER_RESULTS,
    HostStatus,
    Pool,
    PoolHost,
    Sample,
)
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.autoscaling.defects import defect_of, fault_in, healthy_gpu_count
from distroml.runtime.coordinator.autoscaling.forecast import Forecast
from distroml.runtime.coordinator.autoscaling.supply import sample_of, summarize_report
from distroml.runtime.coordinator.scheduling.occupancy import is_alive

BACKOFF: Final = Backoff(first_s=5.0, limit_s=300.0)
FORGET_FAILURES_S: Final = 600.0
"""The time without a host request after which a pool's failure count is reset."""
REPLACE_AFTER_S: Final = 20.0
"""How long a defective host must block a job before it is replaced; longer than a node restart.

The pool's ``idle_after_s`` applies instead if it is shorter.
"""
PROBATION_S: Final = 600.0
"""The period after joining in which a host's failure makes its pool back off.

The provider might otherwise deliver the same machine again.
"""
UNLISTED_S: Final = 180.0
"""How long a host with unreplicated data must be unlisted by its provider to count as gone.

Some clouds omit a host from the list while it is being stopped.
"""
VOTES: Final = "it is a voter, so it stays"
_S = HostStatus


class ConditionTimers:
    """Timers for how long conditions have held continuously, on this leader's clock.

    A new leader restarts them, which only delays decisions.
    """

    def __init__(self) -> None:
        self._now_s = 0.0
        self._before: dict[Hashable, float] = {}
        self._since_s: dict[Hashable, float] = {}

    def turn(self, now_s: float) -> None:
        """Start a new autoscaling pass, resetting the timers of conditions that the last pass did not record."""
        self._now_s, self._before, self._since_s = now_s, self._since_s, {}

    def lasted(self, seconds: float, *condition: Hashable) -> bool:
        """Record that a condition holds now, and return whether it has held for ``seconds``."""
        self._since_s[condition] = self._before.get(condition, self._now_s)
        return self._now_s - self._since_s[condition] >= seconds


class Situation(Struct, frozen=True, kw_only=True):
    """The inputs of one autoscaling pass."""

    state: ClusterState
    forecast: Forecast
    occupied: Set[str]
    """The nodes to which ranks or spares are assigned."""
    recovering: Mapping[str, float]
    """The nodes on which recovering jobs last ran, each with the longest of their backoffs."""
    with_ranks: Set[str]
    """The nodes on which active jobs, including paused ones, last ran."""
    voters: Set[str]
    report: Callable[[str], NodeReport | None]
    only_there: Callable[[str], str]
    """A function naming a leaving node's under-replicated data, such as ``checkpoints``, or empty."""
    vanished: Set[str] = frozenset()
    """Hosts whose nodes are down and that were missing from the provider's last list."""


class Plan(Struct, frozen=True):
    """One pool's next actions: hosts to add, commands to propose, and hosts to vacate."""

    add: int
    commands: list[MoveHosts | NotePool]
    vacate: list[str]
    """Drained hosts whose jobs should save and exit, so that the hosts can be replaced."""


class _Move(NamedTuple):
    status: HostStatus | None
    reason: str
    failed: bool = False
    only_copy: str = ""


def leaving_nodes(state: ClusterState) -> set[str]:
    """Return the pool nodes that are down or being removed, whose data must be checked for other copies."""
    leaving = set()
    for pool in state.pools.values():
        staying = set(pool.having(*COMING, _S.RUNNING))
        for name in (*pool.hosts, *pool.former):
            node = state.nodes.get(name)
            if node and (name not in staying or node.status in GONE):
                leaving.add(name)
    return leaving


def recovering_nodes(state: ClusterState) -> dict[str, float]:
    """Map each node on which a recovering job last ran to the longest backoff of such jobs."""
    backoffs: dict[str, float] = {}
    for job in state.jobs.values():
        if job.status is JobStatus.RECOVERING and job.generation:
            for place in job.generation.places:
                backoffs[place.node] = max(job.backoff_s, backoffs.get(place.node, 0.0))
    return backoffs


def requests_to_vacate(state: ClusterState, hosts: Set[str]) -> list[VacateGeneration]:
    """Return commands for jobs on ``hosts`` to save and exit, unless starting, moving or stopping."""
    commands = []
    for job in state.jobs.values() if hosts else ():
        generation = job.generation
        trains = job.status in (JobStatus.RUNNING, JobStatus.CHECKPOINTING) and not job.should_stop
        if not trains or generation is None or generation.vacated or job.outgoing or job.ending:
            continue
        if host := next(
            (member.node for member in generation.members if member.node in hosts), None
        ):
            reason = (
                f"generation {generation.number}: node {host} is drained and its pool is full, "
                "so the run is asked to save and end, and resumes on the host's replacement"
            )
            commands.append(
                VacateGeneration(job_id=job.job_id, generation=generation.number, reason=reason)
            )
    return commands


def plan(pool: Pool, now: Situation, patience: ConditionTimers) -> Plan:
    """Decide a pool's next actions: host status changes, backoff updates and new hosts."""
    hosts = _Hosts(pool, now, patience)
    together: defaultdict[tuple[HostStatus | None, _Move], list[str]] = defaultdict(list)
    for name, move in hosts.moves().items():
        host = pool.hosts.get(name)
        if host is None or _Move(host.status, host.reason, move.failed, host.only_copy) != move:
            together[host.status if host else None, move].append(name)
    commands: list[MoveHosts | NotePool] = [
        MoveHosts(pool=pool.name, hosts=tuple(names), was=was, **move._asdict())
        for (was, move), names in together.items()
    ]
    pause_s = BACKOFF.pause_s(pool.failures)
    if pool.backing_off and patience.lasted(pause_s, pool.name, "backoff", pool.failures):
        commands.append(NotePool(pool=pool.name, backing_off=False))
    is_past = pool.failures and not pool.backing_off and not pool.having(*COMING)
    if is_past and patience.lasted(FORGET_FAILURES_S, pool.name, "failed"):
        commands.append(NotePool(pool=pool.name, failures=0, failure=""))
    if (sample := _sample(pool, now)) and sample != pool.sample:
        commands.append(NotePool(pool=pool.name, sample=sample))
    return Plan(_to_add(pool, now, patience), commands, hosts.to_vacate())


def _to_add(pool: Pool, now: Situation, patience: ConditionTimers) -> int:
    fewest, most = pool.limits
    wanted = next(demand.add for demand in now.forecast.pools if demand.name == pool.name)
    if wanted and not patience.lasted(pool.settings.grow_after_s, pool.name, "missing"):
        wanted = 0
    # A useless host that is kept for its files may stay for days, so it does not count towards the minimum.
    staying = sum(
        not (pool.hosts[name].only_copy and _defect(pool, name, now))
        for name in pool.having(*COMING, _S.RUNNING, _S.DRAINING)
    )
    return 0 if pool.backing_off else max(0, min(max(wanted, fewest - staying), most - pool.size))


def _sample(pool: Pool, now: Situation) -> Sample | None:
    """Return the resources of a healthy host created with the pool's current settings, as a model for new hosts.

    The recorded sample is retained while any host matches it.
    """
    samples = []
    for name in pool.having(_S.RUNNING):
        node, report = now.state.nodes.get(name), now.report(name)
        is_current = pool.hosts[name].requested_index > pool.shaped_index
        if is_current and node and node.status not in GONE and report and report.ready:
            is_faulty = fault_in(report) or _lack_of_gpus(pool, node, report)
            samples += [] if is_faulty else [sample_of(node, report.inventory)]
    return samples[-1] if samples and pool.sample not in samples else pool.sample


def _lack_of_gpus(pool: Pool, node: Node, report: NodeReport) -> str:
    """Describe a host's shortfall against the pool's GPU count, or return an empty string.

    Such a host is faulty. Using it as the pool's sample would stop the pool from ever growing.
    """
    count = report.inventory.gpus if node.gpus is None else healthy_gpu_count(node)
    if count is None or count >= pool.settings.gpus:
        return ""
    return f"it has {count} of {pool.settings.gpus} GPUs"


def _is_up(name: str, now: Situation) -> bool:
    return name in now.state.nodes and now.state.nodes[name].status not in GONE


def _defect(pool: Pool, name: str, now: Situation) -> str:
    """Return why a host must be replaced even at the pool's minimum size, or an empty string."""
    if not _is_up(name, now):
        return "its node is down"
    report = now.report(name)
    return defect_of(
        pool, now.state.nodes[name], is_closed=bool(report and summarize_report(report).closed)
    )


class _Hosts:
    """The status transitions of one pool's hosts in one autoscaling pass."""

    def __init__(self, pool: Pool, now: Situation, patience: ConditionTimers) -> None:
        self._pool, self._now, self._patience = pool, now, patience
        fewest, most = pool.limits
        self._timeout_s = pool.settings.join_timeout_s
        # Count only live hosts, so that a working host is never released because of one that is down.
        running = [name for name in pool.having(_S.RUNNING) if _is_up(name, now)]
        self._beyond_most = len(pool.having(*COMING)) + len(running) - most
        useful = [name for name in running if not _defect(pool, name, now)]
        self._beyond_fewest = len(useful) - fewest

    def moves(self) -> Mapping[str, _Move]:
        pool, nodes = self._pool, self._now.state.nodes
        # Release the newest hosts first: older ones have warmer caches.
        moves = {name: self._next(name, host) for name, host in reversed(pool.hosts.items())}
        for name in pool.former:
            if name in nodes and name not in pool.hosts:
                moves[name] = self._terminate(name, "it came after it was given up")
        if self._now.state.level < Feature.HOST_REPLACEMENT:
            return {name: move._replace(only_copy="") for name, move in moves.items() if move}
        return {name: move for name, move in moves.items() if move}

    def to_vacate(self) -> list[str]:
        """Return the drained hosts whose jobs should exit so that the hosts can be replaced.

        No job is interrupted while the provider is failing.
        """
        pool, now = self._pool, self._now
        if pool.trouble or pool.failures or now.state.level < Feature.HOST_REPLACEMENT:
            return []
        busy = (name for name in pool.having(_S.RUNNING) if name in now.occupied)
        drained = (name for name in busy if _is_up(name, now) and now.state.nodes[name].drained)
        return [name for name in drained if name not in now.voters and self._is_in_the_way(name)]

    def _next(self, name: str, host: PoolHost) -> _Move | None:
        node = self._now.state.nodes.get(name)
        if name in self._now.voters:
            stays = host.status in (*COMING, _S.DRAINING)
            return _Move(_S.RUNNING if stays else host.status, VOTES)
        if host.status in COMING:
            return self._coming(name, host, node)
        if host.status is _S.TERMINATING:
            return self._terminating(name, host)
        if host.status is _S.TERMINATED:
            return self._terminated(name, node)
        if node is None or node.status in GONE:
            return self._gone(name, host)
        return self._running(name) if host.status is _S.RUNNING else self._draining(node, host)

    def _coming(self, name: str, host: PoolHost, node: Node | None) -> _Move | None:
        is_up = node is not None and node.status not in GONE
        report = self._now.report(name) if is_up else None
        unfit = ""
        if node and report:
            unfit = fault_in(report) or _lack_of_gpus(self._pool, node, report)
        if name in self._now.occupied or (report and report.ready and not unfit):
            return _Move(_S.RUNNING, "")
        leave = _Move(_S.DRAINING, "") if is_up else self._terminate(name, "")
        if self._beyond_most > 0:
            self._beyond_most -= 1
            return leave._replace(reason="the pool is above its limit")
        if host.status is _S.REQUESTED and not self._pool.trouble:
            return None  # still waiting for the provider's create call
        if not self._patience.lasted(self._timeout_s, name, host.status):
            return None
        problem = f"cannot start workers: {unfit[:300]}" if unfit else "was not ready"
        problem = problem if node else "did not join"
        within = "" if unfit else f" within {self._timeout_s:g} s"
        return leave._replace(reason=f"a host {problem}{within}", failed=True)

    def _terminate(self, name: str, reason: str) -> _Move:
        """Return a move to TERMINATING. The provider is called only once the host's data is replicated."""
        return _Move(_S.TERMINATING, reason, only_copy=self._only_there(name))

    def _terminating(self, name: str, host: PoolHost) -> _Move | None:
        """Postpone a host's termination if its node has come back with unreplicated data.

        A host that an operator gave up is terminated as long as its node stays down.
        """
        if not host.only_copy and not _is_up(name, self._now):
            return None
        if self._stays_unlisted(name):
            return _Move(_S.TERMINATING, "the provider no longer has it")
        return self._terminate(name, host.reason)

    def _terminated(self, name: str, node: Node | None) -> _Move | None:
        if node is None or node.status in GONE:
            is_listed = node is not None and name in self._now.with_ranks
            why = "its node stays listed while a job that last ran there is active"
            return _Move(_S.TERMINATED, why) if is_listed else _Move(None, "")
        if self._patience.lasted(self._timeout_s, name, "lingering"):
            return self._terminate(name, "its node still runs")
        return None

    def _gone(self, name: str, host: PoolHost) -> _Move:
        is_overdue = self._patience.lasted(self._timeout_s, name, "gone")
        only_copy = LATER_RESULTS if host.only_copy == LATER_RESULTS else self._only_there(name)
        if name in self._now.vanished and (not only_copy or self._stays_unlisted(name)):
            return _Move(_S.TERMINATING, "the provider no longer has it")
        if only_copy and (is_overdue or host.only_copy):
            reason = f"its node is down, and may have the only copy of its {only_copy}"
            return _Move(host.status, reason, only_copy=only_copy)
        if not is_overdue:
            return _Move(host.status, "its node is down")
        return _Move(_S.TERMINATING, f"its node was down for {self._timeout_s:g} s")

    def _running(self, name: str) -> _Move:
        now, settings, stay = self._now, self._pool.settings, _Move(_S.RUNNING, "")
        is_new = not self._patience.lasted(PROBATION_S, name, "running")
        if name in now.occupied:
            return stay
        defect = _defect(self._pool, name, now)
        discard = _Move(_S.DRAINING, defect)
        if defect and is_new and not now.state.nodes[name].drained and self._has_broken(name):
            discard = _Move(_S.DRAINING, f"{BROKE_EARLY}: {defect}", failed=True)
        # Draining kills a recovering job's surviving workers, which would otherwise wait there forever.
        if defect and self._is_in_the_way(name):
            return discard
        if self._has_workers(name):
            return stay
        if self._beyond_most > 0 and name not in now.recovering:
            self._beyond_most -= 1
            self._beyond_fewest -= not defect
            return _Move(_S.DRAINING, "the pool is above its limit")
        if name in now.forecast.needed:
            return stay
        if not self._patience.lasted(settings.idle_after_s, name, "idle"):
            return stay
        if defect:
            return discard
        if self._beyond_fewest <= 0:
            return stay
        self._beyond_fewest -= 1
        return _Move(_S.DRAINING, f"idle for {settings.idle_after_s:g} s")

    def _draining(self, node: Node, host: PoolHost) -> _Move:
        name, report = node.name, self._now.report(node.name)
        is_closed = host.drained_by_request or (
            report is not None and summarize_report(report).closed
        )
        is_wanted = name in self._now.forecast.needed and self._beyond_most < 0
        if not node.drained or (is_wanted and not is_closed):
            self._beyond_most += 1
            return _Move(_S.RUNNING, "it is needed again")
        # Only a report from after the drain shows that no worker is about to start.
        is_unsure = report is None or report.applied_index < host.changed_index
        if is_unsure or name in self._now.occupied or self._has_workers(name):
            return _Move(_S.DRAINING, host.reason, only_copy=host.only_copy)
        if only_copy := self._only_there(name):
            return _Move(
                _S.DRAINING, f"waiting for other nodes to have its {only_copy}", only_copy=only_copy
            )
        return _Move(_S.TERMINATING, "drained, and other nodes have all that it stored")

    def _has_broken(self, name: str) -> bool:
        """Return whether the machine itself is faulty, rather than being reclaimed or outdated."""
        report, gpus = self._now.report(name), self._now.state.nodes[name].gpus or ()
        is_unfit = report is not None and bool(fault_in(report))
        return is_unfit or any(gpu.state is GpuState.QUARANTINED for gpu in gpus)

    def _has_workers(self, name: str) -> bool:
        report = self._now.report(name)
        return any(map(is_alive, report.workers)) if report else name in self._now.recovering

    def _is_in_the_way(self, name: str) -> bool:
        """Return whether a job has waited long enough for this host to be replaced.

        A recovering job's backoff is added to the wait, since the job may still restart there.
        """
        if name not in self._now.forecast.replace:
            return False
        wait_s = min(self._pool.settings.idle_after_s, REPLACE_AFTER_S)
        wait_s += self._now.recovering.get(name, 0.0)
        return self._patience.lasted(wait_s, name, "in the way", name in self._now.occupied)

    def _only_there(self, name: str) -> str:
        return self._now.only_there(name) if name in self._now.state.nodes else ""

    def _stays_unlisted(self, name: str) -> bool:
        is_unlisted = name in self._now.vanished and not _is_up(name, self._now)
        return is_unlisted and self._patience.lasted(
            min(self._timeout_s, UNLISTED_S), name, "unlisted"
        )
