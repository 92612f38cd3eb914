"""The leader's control loop, which gathers facts, runs the reconciler and proposes its decisions.

The loop runs on every node but acts only on the leader. One pass is called a *turn*. A new leader needs no handover:
the state carried between turns, such as first-seen times and manifests being written, is rebuilt from reports and the
replicated state.

A turn never blocks. Decisions about one job or node are proposed in order, and those about different ones concurrently,
so a slow proposal delays no others. A job or node with pending proposals gets no new decisions until they finish.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.tasks import cancel_all
from distroml.common.wakeups import CALM_S, is_calm, wait_and_clear
from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model import GONE, WAITING, Event, Job
from distroml.model.commands import (
    AnyCommand,
    Entry,
    FailGeneration,
    FormGeneration,
    Outcome,
    RegisterNode,
    SetNodeStatus,
)
from distroml.model.commands.cluster import LocateNode
from distroml.model.commands.health import ReadmitHost
from distroml.model.commands.reuse import shortened
from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.levels import Feature
from distroml.runtime.coordinator.autoscaling.queue_reasons import with_pools
from distroml.runtime.coordinator.checkpoints.committing import Committer
from distroml.runtime.coordinator.checkpoints.storage_quota import StorageMeter
from distroml.runtime.coordinator.decisions import Decision, WriteManifest, running
from distroml.runtime.coordinator.lifecycle.restarts.early import is_look_due
from distroml.runtime.coordinator.look_ahead import with_next_generations
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    Now,
    ReconcilerSettings,
    look,
)
from distroml.runtime.coordinator.monitoring.failure_detector import (
    DetectorSettings,
    Listening,
    for_size,
)
from distroml.runtime.coordinator.monitoring.hangs.pauses import Sight
from distroml.runtime.coordinator.monitoring.log_clock import LogClock, is_measured
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.monitoring.report_relay import PASS_ON_MOST_S
from distroml.runtime.coordinator.monitoring.run_clocks import RunClocks
from distroml.runtime.coordinator.monitoring.steady import is_quiet, is_steady
from distroml.runtime.coordinator.reconciler import reconcile, schedule_of
from distroml.runtime.coordinator.rotation import Rotation
from distroml.runtime.coordinator.scheduling.node_survey import Survey, survey
from distroml.runtime.coordinator.scheduling.pending_reason import FAR_BEHIND
from distroml.runtime.coordinator.scheduling.queue_window import RelevantStateCache, only_queues
from distroml.runtime.coordinator.scheduling.scheduler import Schedule
from distroml.runtime.storage.stores.opening import Stores

TURN_S = 0.1
"""The normal interval between reconciler passes. Reports and applied entries trigger one earlier."""
STEADY_TURNS = 4
"""The multiplier of ``TURN_S`` in a steady cluster and on nodes that are not the leader."""
PAUSE_PER_TURN = 3.0
"""The pause after a reconciler pass, as a multiple of its duration.

With thousands of jobs, this limits reconciling to about a quarter of the event loop's time.
"""
FREE_TURN_S = 0.01
"""The duration below which a reconciler pass needs no pause, since a recovery may await the next one."""
MAX_PAUSE_S = 0.5
QUIET_PER_TURN, MAX_QUIET_S = 6.0, 2.0
"""The wait for news after a long pass in a quiet cluster, as a multiple of its duration and at most.

With thousands of ranks, the leader needs that time for their reports.
"""
SHORT_QUEUE = 32
"""The queue length above which a submission waits for the next regular turn.

A sweep would otherwise trigger one turn per job.
"""
STALL_S = 1.0
"""The delay that counts as a stall of this loop; other nodes' silence during a stall is ignored."""
PROPOSE_TIMEOUT_S = 5.0
MAX_UNDER_WAY = 256
"""The most jobs and nodes with pending proposals; the rest wait for the next turn."""
MAX_LOOKS = 4
"""The most jobs whose stacks are taken at once to see if they hang."""
REFUSED_PAUSE_S = 0.5
"""How long a job or node is left alone after a proposal that failed or was refused, to avoid a
tight retry loop."""
GONE_S = 60.0
"""The silence after which a lost node's applied index is ignored; it must report before new work."""
WAITING_AGE_S = 0.25
"""How long the reasons shown for waiting jobs are cached; longer if they are slow to compute."""

_log = logging.getLogger(__name__)


class _Raft(Protocol):
    @property
    def is_leader(self) -> bool: ...
    @property
    def term(self) -> int: ...


class Propose(Protocol):
    """A callable that proposes a command to the replicated log, like ``Proposer.propose``."""

    def __call__(
        self, command: AnyCommand, timeout_s: float, *, term: int | None = None
    ) -> Awaitable[Outcome]: ...


class CoordinatorSettings(Struct, frozen=True, kw_only=True):
    """The settings of the failure detector and the reconciler."""

    detector: DetectorSettings = DetectorSettings()
    reconciler: ReconcilerSettings = ReconcilerSettings()


class _Waiting(Mapping[str, str]):
    """A mapping from job id to waiting reason, computed lazily because thousands of jobs may wait."""

    def __init__(self, state: ClusterState, waits_for: Callable[[str], str | None]) -> None:
        self._jobs, self._waits_for = state.jobs, waits_for

    def __getitem__(self, job_id: str) -> str:
        job = self._jobs.get(job_id)
        reason = self._waits_for(job_id) if job and job.status in WAITING else None
        if reason is None:
            raise KeyError(job_id)
        return reason

    def __iter__(self) -> Iterator[str]:
        return (job_id for job_id in self._jobs if job_id in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class Coordinator:
    """The leader's control loop: it declares nodes lost, forms generations, commits checkpoints and finishes runs.

    Args:
        may_decide: returns False while this node, even as leader, is not ready to propose commands.
        is_deleting: returns whether this node's garbage collector is deleting a directory.
        clock: the source of timestamps for this node's proposals.
        review: returns a decision as it is to be proposed, given the stacks of ranks that hang.
        take_sight: returns where a job's ranks stand.
    """

    def __init__(
        self,
        *,
        node: str,
        raft: _Raft,
        replica: Replica,
        observations: Observations,
        propose: Propose,
        stores: Stores,
        settings: CoordinatorSettings,
        may_decide: Callable[[], bool] = lambda: True,
        is_deleting: Callable[[str], bool] = lambda directory: False,
        clock: LogClock | None = None,
        review: Callable[[Decision], Awaitable[Decision]] | None = None,
        take_sight: Callable[[Job], Awaitable[Sight]] | None = None,
    ) -> None:
        self._node = node
        self._raft = raft
        self._replica = replica
        self._observations = observations
        self._propose, self._review = propose, review
        self._take_sight = take_sight
        self._sights: dict[str, Sight] = {}
        """The newest sight of each job that is in a pause."""
        self._looking: set[str] = set()
        self._settings = settings
        self._may_decide = may_decide
        self._clock = clock or LogClock(time.time, time.monotonic)
        self._kicked = asyncio.Event()
        self.task: asyncio.Task[None] | None = None
        """The control loop, which runs from ``start`` to ``stop``."""
        self._background: set[asyncio.Task[None]] = set()
        self._committer = Committer(
            stores,
            state=lambda: replica.state,
            propose=propose,
            done=self.kick,
            is_deleting=is_deleting,
        )
        self._clocks = RunClocks()
        self._storage = StorageMeter()
        self._present = RelevantStateCache()
        self._rotation = Rotation()
        self._is_steady = False
        """Whether the last reconciler pass found nothing that requires frequent passes."""
        self._is_quiet = False
        self._queue_grew = False
        """Whether jobs were queued since the last turn."""
        self._facts: Facts | None = None
        self._watched: Facts | None = None
        self._survey: Survey | None = None
        """The last node survey, whose unchanged parts the next one reuses."""
        self._schedule = Schedule(placements={}, waiting={})
        self._schedule_of = (replica.state, replica.state)
        """The state that ``_schedule`` was computed for, and the subset of it that was scheduled."""
        self._waiting_until_s = float("-inf")
        self._under_way: set[str] = set()
        self._left_alone: dict[str, float] = {}
        """The monotonic time until which each job or node gets no proposals after a failed one."""
        self._term = 0
        self._leader_since_s = 0.0
        self._awake_since_s = 0.0
        self.decisions: dict[str, int] = {}
        """The number of decisions that this node has proposed as leader, by command type."""

    def start(self) -> None:
        """Start the control loop."""
        self.task = asyncio.create_task(self._run(), name="coordinator")

    async def stop(self) -> None:
        """Stop the control loop, leaving unfinished manifests to the next leader."""
        tasks = [task for task in (self.task, *self._background) if task is not None]
        await cancel_all(tasks)
        await self._committer.stop()

    def kick(self) -> None:
        """Trigger a reconciler pass soon, if this node is the leader or was during its last pass."""
        if self._facts is not None or self._raft.is_leader:
            self._kicked.set()

    def on_applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Handle an applied log entry: update the caches and, if necessary, trigger a reconciler pass."""
        self._present.applied(self._replica.state, entry, events)
        if not only_queues(entry, events):
            self.on_events(events)
            self.kick()
        elif self._facts is not None:
            self._queue_grew = True
            if self._is_steady or self._present.queued <= SHORT_QUEUE:
                self._is_steady = False
                self.kick()

    def on_events(self, events: tuple[Event, ...]) -> None:
        """Record when runs start, and update ``LATEST`` when a run's newest checkpoint changes.

        That happens on a commit, and when the newest checkpoint is removed.
        """
        self._storage.note(events)
        if self._may_decide():
            self._clocks.note(events, time.monotonic())
        if not self._raft.is_leader:
            return
        for event in events:
            if event.job_id is not None and _moves_latest(event, self._replica.state):
                self._committer.committed(event.job_id)

    def waiting(self) -> Mapping[str, str]:
        """Return why each QUEUED or RECOVERING job is waiting, by job id. Works on any node."""
        return _Waiting(self._replica.state, self._waits_for)

    def schedule(self) -> Schedule:
        """Return the briefly cached schedule of waiting jobs as this node sees it. Works on any node."""
        state = self._replica.state
        # Refresh early after a state change, so that a client sees its own change to the queue.
        early_s = 0.0 if state is self._schedule_of[0] else WAITING_AGE_S
        if time.monotonic() >= self._waiting_until_s - early_s:
            self._find_schedule(state)
        return self._schedule

    def _waits_for(self, job_id: str) -> str | None:
        state = self._replica.state
        if self._present.leaves_out(state, job_id):
            return FAR_BEHIND
        if time.monotonic() >= self._waiting_until_s:
            self._find_schedule(state)
        whole, seen = self._schedule_of
        was_left_out = job_id not in seen.jobs and job_id in whole.jobs
        is_behind = was_left_out and whole.jobs[job_id].status in WAITING
        return FAR_BEHIND if is_behind else self._schedule.waiting.get(job_id)

    def _find_schedule(self, state: ClusterState) -> None:
        now = Now(self._clock.now(), time.monotonic())
        before = self._facts or self._watched or Facts(nodes={})
        seen = self._present.of(state, self._applied_by_all(state))
        self._watched = self._look(seen, seen.active_jobs(), before, now)
        settings = self._settings.reconciler
        self._survey = survey(seen, self._watched, now, settings, self._survey)
        plan = schedule_of(seen, self._watched, now, settings, self._survey)
        self._schedule = with_pools(plan, state)
        self._schedule_of = (state, seen)
        took_s = time.monotonic() - now.monotonic_s
        self._waiting_until_s = now.monotonic_s + WAITING_AGE_S + PAUSE_PER_TURN * took_s

    async def _run(self) -> None:
        last_s, quiet_s = time.monotonic(), 0.0
        while True:
            usual_s = max(quiet_s, TURN_S * (STEADY_TURNS if self._is_steady else 1))
            # In a calm node, the report of each round causes a turn.
            await wait_and_clear(self._kicked, 2 * CALM_S if is_calm() else usual_s)
            now_s = time.monotonic()
            if now_s - last_s > STALL_S + quiet_s:
                self._awake_since_s = now_s
            try:
                self._turn(Now(self._clock.now(), now_s))
            except Exception:  # a defect in one turn must not end coordination
                _log.exception("a turn of the coordinator failed")
            last_s = time.monotonic()
            took_s = last_s - now_s
            quiet_s = min(QUIET_PER_TURN * took_s, MAX_QUIET_S) if self._is_quiet else 0.0
            if took_s > STALL_S:
                self._awake_since_s = last_s
            if took_s > FREE_TURN_S:
                await asyncio.sleep(min(PAUSE_PER_TURN * took_s, MAX_PAUSE_S))
            elif self._kicked.is_set():
                await asyncio.sleep(0)

    def _turn(self, now: Now) -> None:
        if self._facts is not None and not (self._raft.is_leader and self._raft.term == self._term):
            self._step_down()
        self._is_steady, self._is_quiet = not self._raft.is_leader, False
        if not self._raft.is_leader or not self._may_decide():
            return
        if self._facts is None:
            self._term = self._raft.term
            self._leader_since_s = now.monotonic_s
            _log.info("%s coordinates now (term %d)", self._node, self._term)
        whole, settings = self._replica.state, self._settings.reconciler
        state = self._present.contenders_of(whole, self._applied_by_all(whole))
        active = state.active_jobs()
        self._facts = self._look(state, active, self._facts, now, self._rotation)
        self._clock.hold(any(map(is_measured, active)))
        self._survey = nodes = survey(state, self._facts, now, settings, self._survey)
        decisions = reconcile(state, self._facts, now, settings, nodes)
        # A failure that is being committed is decided again in each turn, and looking ahead would delay that commit.
        if any(self._is_new_failure(decision) for decision in decisions):
            decisions = with_next_generations(state, self._facts, now, settings, decisions, nodes)
        self._carry_out(decisions, now.monotonic_s)
        self._watch_pauses(active, self._facts, now)
        is_busy, self._queue_grew = bool(decisions) or self._queue_grew, False
        self._is_steady = not is_busy and is_steady(active, self._facts)
        self._is_quiet = not is_busy and is_quiet(active, self._facts)

    def _watch_pauses(self, active: Sequence[Job], facts: Facts, now: Now) -> None:
        """Take the stacks of the scripts that have made no step for long, in the background."""
        self._sights = {
            job_id: sight
            for job_id, sight in self._sights.items()
            if job_id in facts.pauses and sight.at_s >= facts.pauses[job_id].since_s
        }
        hang = self._settings.reconciler.hang
        for job in active if self._take_sight else ():
            is_free = job.job_id not in self._looking and len(self._looking) < MAX_LOOKS
            is_seen = job.generation and job.spec.script and job.job_id not in facts.skipped
            if is_free and is_seen and is_look_due(running(job, facts), facts, now, hang):
                self._looking.add(job.job_id)
                self._start(self._look_at(job, now.monotonic_s))

    async def _look_at(self, job: Job, at_s: float) -> None:
        assert self._take_sight is not None
        try:
            sight = await self._take_sight(job)
        except Exception:
            _log.exception("%s: its stacks could not be taken", job.job_id)
            sight = Sight(stacks=Stacks(), all_wait=False)
        finally:
            self._looking.discard(job.job_id)
        self._sights[job.job_id] = replace(sight, generation=job.generation_number, at_s=at_s)
        self.kick()

    def _is_new_failure(self, decision: Decision) -> bool:
        action = decision.action
        return isinstance(action, FailGeneration) and _subject(action) not in self._under_way

    def _applied_by_all(self, state: ClusterState) -> int:
        """Return the log index that all nodes which may have workers have reported as applied."""
        now_s, applied = time.monotonic(), state.index
        for name, node in state.nodes.items():
            report = self._observations.report(name)
            own = report.applied_index if report else 0
            if own < applied:
                silent = report is None or self._observations.age_s(name, now_s) > GONE_S
                if not (silent and node.status in GONE):
                    applied = own
        return applied

    def _look(
        self,
        state: ClusterState,
        active: Sequence[Job],
        before: Facts | None,
        now: Now,
        rotation: Rotation | None = None,
    ) -> Facts:
        listening = Listening(
            own_node=self._node,
            leader_since_s=self._leader_since_s,
            awake_since_s=self._awake_since_s,
        )
        nodes = self._observations.facts(state.nodes, now, listening, self._detector_settings())
        return look(
            before,
            state,
            nodes,
            now,
            writing=self._committer.writing,
            write_failures=self._committer.failures,
            began_s={
                job.job_id: self._clocks.began_s(job, now)
                for job in active
                if job.admitted_at is not None
            },
            full=self._storage.full(self._replica.state, state, now.monotonic_s),
            skipped=rotation.skipped(state, active, nodes, before) if rotation else frozenset(),
            sights=self._sights,
        )

    def _detector_settings(self) -> DetectorSettings:
        """Return the failure detector's thresholds, extended on a learner by the relay delay.

        Otherwise late reports would distort the waiting reasons that the learner shows.
        """
        settings = for_size(self._settings.detector, len(self._replica.state.nodes))
        if not self._observations.is_relayed:
            return settings
        return replace(
            settings,
            silence_s=settings.silence_s + PASS_ON_MOST_S,
            suspect_silence_s=settings.suspect_silence_s + PASS_ON_MOST_S,
        )

    # --- decisions ---

    def _carry_out(self, decisions: Sequence[Decision], now_s: float) -> None:
        """Execute decisions in the background, in order for each job or node."""
        proposals: dict[str, list[list[Decision]]] = {}
        for decision in decisions:
            action = decision.action
            if isinstance(action, WriteManifest):
                self._committer.commit(action)
            else:
                chain = proposals.setdefault(_subject(action), [])
                if not (decision.together and chain):
                    chain.append([])
                chain[-1].append(decision)
        self._left_alone = {name: at for name, at in self._left_alone.items() if at > now_s}
        for subject, chain in proposals.items():
            if subject in self._under_way or subject in self._left_alone:
                continue
            if len(self._under_way) >= MAX_UNDER_WAY:
                break
            self._under_way.add(subject)
            self._start(self._propose_chain(subject, chain, self._term))

    async def _propose_chain(
        self, subject: str, chain: Sequence[Sequence[Decision]], term: int
    ) -> None:
        try:
            for together in chain:
                # Order is preserved: each task submits its entry before its first await.
                proposing = [self._propose_one(subject, decision, term) for decision in together]
                for outcome in await asyncio.gather(*proposing, return_exceptions=True):
                    if isinstance(outcome, BaseException):
                        raise outcome
        except DistroMLError as error:
            _log.warning("%s: a decision could not be proposed: %s", subject, error)
            self._leave_alone(subject)
        except Exception:
            _log.exception("%s: a decision could not be proposed", subject)
            self._leave_alone(subject)
        finally:
            self._under_way.discard(subject)
            self.kick()

    async def _propose_one(self, subject: str, decision: Decision, term: int) -> None:
        decision = await self._review(decision) if self._review else decision
        command, reason = decision.action, decision.reason
        assert not isinstance(command, WriteManifest)
        name = type(command).__name__
        self.decisions[name] = self.decisions.get(name, 0) + 1
        _log.info("%s: %s: %s", subject, name, reason)
        state = self._replica.state
        if isinstance(command, FormGeneration) and state.level >= Feature.LARGE_RUNS:
            job = state.jobs.get(command.job_id)
            command = shortened(command, job.generation if job else None)
        # Pass the term, so that the decision is not forwarded to a new leader with a different view.
        outcome = await self._propose(command, PROPOSE_TIMEOUT_S, term=term)
        if outcome.error:
            _log.warning("%s: %s was refused: %s", subject, name, outcome.detail or outcome.error)
            self._leave_alone(subject)

    def _leave_alone(self, subject: str) -> None:
        self._left_alone[subject] = time.monotonic() + REFUSED_PAUSE_S

    def _step_down(self) -> None:
        _log.info("%s no longer coordinates", self._node)
        self._facts = None
        self._clock.hold(False)
        self._left_alone.clear()
        self._committer.forget_failures()

    def _start(self, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)


def _moves_latest(event: Event, state: ClusterState) -> bool:
    if event.type != "checkpoint_retired":
        return event.type == "checkpoint"
    newest = state.jobs[event.job_id].newest_checkpoint() if event.job_id in state.jobs else None
    return newest is not None and event.data.get("step", 0) > newest.step


def _subject(command: AnyCommand) -> str:
    """Return the job or node that a command concerns; commands for one subject run in order."""
    if isinstance(command, SetNodeStatus | RegisterNode | LocateNode | ReadmitHost):
        return f"node {command.name}"
    job_id = getattr(command, "job_id", None)
    return "the cluster" if job_id is None else f"job {job_id}"
