"""The supervisor, which reconciles this node's workers with the replicated state.

``converge`` matches the members of current generations to local processes (see ``assignment``), sends each process its
rank, spawns missing workers and kills surplus ones. It is idempotent and may be called at any time. ``facts`` returns
what has been observed.

A worker's exit arrives on two channels, in either order: its own socket (last messages) and the forkserver (exit code).
``exits`` combines them.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import zip_longest
from pathlib import Path

import msgspec

from distroml.common.tasks import cancel_all
from distroml.common.wakeups import pause, set_calm
from distroml.consensus.state import ClusterState
from distroml.model import CheckpointStatus, Job
from distroml.model.layout.kept_state import state_for
from distroml.model.levels import Feature
from distroml.model.reports import NodeReport, ProgramEnd, WorkerFact, WorkerPhase
from distroml.runtime.agent.assignment import (
    Duties,
    Process,
    SupervisorSettings,
    duties,
    gpu_of_rank,
    next_join,
)
from distroml.runtime.agent.gpu_access import GpuAccess
from distroml.runtime.agent.processes.confinement import Confinement
from distroml.runtime.agent.processes.exits import Exits
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.agent.processes.roster import Roster
from distroml.runtime.agent.processes.spawner import Spawner, SpawnEvents, WorkerId
from distroml.runtime.agent.processes.starts import Starts
from distroml.runtime.agent.processes.worker_facts import ProtocolViolation
from distroml.runtime.agent.processes.worker_output import HistorySink, WorkerOutput
from distroml.runtime.agent.processes.worker_server import WorkerLink, WorkerServer
from distroml.runtime.agent.protection_log import ProtectionLog
from distroml.runtime.agent.rehearsals import handovers_of, order_of, parts_of
from distroml.runtime.checkpoint.replicas.for_workers import ALONE, WorkerReplication
from distroml.runtime.control import messages as control
from distroml.runtime.control.barrier import (
    MAX_OPEN,
    Barrier,
    BarrierMessageRejected,
    RunGeneration,
)
from distroml.runtime.control.forkserver_messages import Running
from distroml.runtime.control.messages import FromWorker, Join
from distroml.runtime.control.protocol import forkserver_name
from distroml.runtime.control.rendezvous_keys import KeyExchange, have_joined
from distroml.runtime.control.sockets import socket_path
from distroml.runtime.workspace.isolation.sandboxes import Sandboxes
from distroml.runtime.workspace.workdir.service import FolderService
from distroml.spec import JobSpec
from distroml.spec.frameworks.fine_tunes.schedule import saves_milestones

ADOPT_TIMEOUT_S = 4.0
"""How long a previous agent's workers may take to reconnect; less than their own grace period."""
TICK_S = 0.2
"""How often logs are read and timeouts are checked; twice as often while a worker needs frequent checks."""
REHEARSE_S = 0.5
"""How often the orders of scripts' spares are updated, since that reads the reports of all ranks."""
PAUSE_PER_ORDERS = 10.0
"""The further pause between those updates, as a multiple of the time that one took."""


class Supervisor:
    """The manager of this node's worker processes.

    Args:
        current: returns whether this incarnation is registered; once true, it stays true. Until
            then the state may describe an earlier incarnation with the same number, if the data
            directory was lost.
        changed: called after every change of ``facts`` that should be reported soon.
        arrived: called with a barrier, the local rank that waits at it, and that rank's value.
        rank_host: returns the address that ranks listen on; empty for the configured one.
        notice_s: returns the seconds left in a node's termination notice, if it has one.
        report_of: returns the newest report of another node.
        copies: replicates shards to other nodes, and fetches those that workers need.
        folders: does the same for code and the working directories of scripts.
        sandboxes: None if workers run as the node's user.
        spawner: an alternative factory for the ``Spawner``.
        monotonic: returns monotonic time in seconds.
    """

    def __init__(
        self,
        settings: SupervisorSettings,
        *,
        sink: HistorySink,
        current: Callable[[], bool],
        changed: Callable[[], None],
        arrived: Callable[[Barrier, int, int], None],
        rank_host: Callable[[], str] = lambda: "",
        notice_s: Callable[[str], float | None] = lambda node: None,
        report_of: Callable[[str], NodeReport | None] = lambda node: None,
        copies: WorkerReplication = ALONE,
        folders: FolderService | None = None,
        sandboxes: Sandboxes | None = None,
        spawner: Callable[[Path, SpawnEvents, Path], Spawner] | None = None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._settings = settings
        self._output = WorkerOutput(settings.log_dir, sink=sink, monotonic=monotonic)
        self._current, self._changed = current, changed
        self._arrived = arrived
        self._rank_host, self._notice_s, self._report_of = rank_host, notice_s, report_of
        self._rehearse_at_s = 0.0
        self._copies, self._folders = copies, folders
        self._confinement = Confinement(settings, sandboxes)
        self._monotonic = monotonic
        self._state = self._active = ClusterState()
        """The replicated state, and a copy that contains only the active jobs."""
        self._awaited: set[tuple[str, int]] = set()
        """The (run id, generation) of planned changes whose new ranks have not reached rendezvous yet."""
        self._keys = KeyExchange()
        self._ticking: asyncio.Task[None] | None = None
        self._calm_end: asyncio.TimerHandle | None = None
        self._stopping = False
        self._spoke = asyncio.Event()
        """An event set when a worker connects or exits, which wakes the wait for adopted workers."""
        self._converging = False
        self._changed_meanwhile = False
        self._server = WorkerServer(
            sandboxes.control_path if sandboxes else socket_path(settings.data_dir),
            mode=0o666 if sandboxes else 0o600,
            connected=self._on_connected,
            received=self._on_message,
            closed=self._on_closed,
        )
        self._roster = Roster(settings, self._server.path)
        self._workers = self._roster.workers
        self._protection = ProtectionLog(settings.node, report_of, self._output.add_to_log)
        self._exits = Exits(
            self._roster,
            self._output,
            settled=self._recheck,
            changed=changed,
            replace_spawner=lambda why: self._spawner.replace(why),
            monotonic=monotonic,
        )
        self._starts = Starts(
            self._roster,
            self._confinement,
            self._exits,
            started=self._recheck,
            changed=changed,
            monotonic=monotonic,
        )
        default_spawner = partial(Spawner, sandboxes=sandboxes, scripts_only=settings.scripts_only)
        self._spawner = (spawner or default_spawner)(
            settings.data_dir / "forkserver.log",
            SpawnEvents(
                ready=self._recheck,
                running=self._on_running,
                spawned=self._starts.spawned,
                failed=self._starts.failed,
                exited=self._on_exited,
                lost=self._exits.all_gone,
            ),
            socket_path(settings.data_dir, forkserver_name()),
        )

    # --- life ---

    async def start(self, *, warm: bool) -> None:
        """Open the control socket and, if ``warm`` is set, start the forkserver.

        Nodes with slots set ``warm``. They first adopt the workers of a previous agent that reconnect within
        ``ADOPT_TIMEOUT_S``.

        Raises:
            OSError: the data directory or the socket cannot be used.
        """
        self._settings.log_dir.mkdir(parents=True, exist_ok=True)
        await self._server.start()
        self._ticking = asyncio.create_task(self._tick_forever(), name="supervisor")
        if warm:
            self._spawner.start()
            await self._spawner.adopted()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ADOPT_TIMEOUT_S):
                    await self._await_identification()

    async def _await_identification(self) -> None:
        while self._roster.has_unidentified:
            self._spoke.clear()
            await self._spoke.wait()

    @property
    def workers_since(self) -> int:
        """The incarnation that spawned the oldest adopted and identified worker; 0 if there is none."""
        return self._roster.workers_since

    async def stop(self) -> None:
        """Kill all workers and the forkserver, and forward the workers' remaining output to history."""
        self._stopping = True
        if self._ticking is not None:
            await cancel_all([self._ticking])
        for local in self._workers.values():
            self._exits.kill(local)
        await self._spawner.stop()
        for local in self._workers.values():
            if local.alive:
                self._output.ship_log(local, final=True)
        await self._server.stop()
        await self._confinement.close()
        if self._folders is not None:
            await self._folders.stop()

    @property
    def tasks(self) -> list[asyncio.Task[None]]:
        """The background tasks that must run for the node's whole lifetime."""
        return [task for task in (self._ticking, self._spawner.task) if task is not None]

    @property
    def ready(self) -> bool:
        """Whether workers can be spawned at once."""
        return self._spawner.ready

    @property
    def unfit(self) -> str:
        """Why no worker can be started here; empty if no problem is known."""
        return self._spawner.unfit

    @property
    def unfit_for_adapters(self) -> str:
        """Why adapters cannot use this node's torch; empty if no problem is known."""
        return self._spawner.unfit_for_adapters

    @property
    def torch_warning(self) -> str:
        """Why some jobs may fail with the torch that is installed here; empty if no problem is known."""
        return self._spawner.torch_warning

    @property
    def control_path(self) -> Path:
        """The socket at which workers connect."""
        return self._server.path

    def workers(self) -> Iterable[LocalWorker]:
        """Return all known local workers, including those that have exited."""
        return self._workers.values()

    # --- level-triggered convergence ---

    def converge(self, state: ClusterState) -> None:
        """Spawn, instruct and kill local workers so that they match the assignments in ``state``."""
        if state is not self._state:
            self._state = state
            jobs = {key: job for key, job in state.jobs.items() if not job.terminal}
            self._protection.release(jobs, self._workers.values(), self._monotonic())
            self._active = msgspec.structs.replace(state, jobs=jobs)
        self._changed_meanwhile = True
        if self._converging or self._stopping:
            return
        self._converging = True
        try:
            while self._changed_meanwhile:  # for example, a failed spawn needs another pass
                self._changed_meanwhile = False
                self._converge_once(self._active)
        finally:
            self._converging = False

    def _converge_once(self, state: ClusterState) -> None:
        if not self._current():
            return
        if self._roster.has_unidentified:
            return  # ranks cannot be assigned until adopted workers have reported theirs
        self._awaited.clear()
        jobs = {job.run_id: job for job in state.jobs.values()}
        shares = duties(
            state, self._settings.node, self._settings.incarnation, self._roster.processes()
        )
        if shares:
            self._carry_out(state, jobs, shares)
        if len(self._keys):
            self._keys.forget({run_id: job.generation_number for run_id, job in jobs.items()})

    def _carry_out(
        self, state: ClusterState, jobs: Mapping[str, Job], shares: Mapping[str, Duties]
    ) -> None:
        local_node = state.nodes[self._settings.node]
        access = GpuAccess(state, local_node, self._settings.unrequested_gpus)
        for run_id in shares.keys() & jobs.keys() if local_node.gpus else ():
            self._confinement.allow_gpus(jobs[run_id], access)
        for run_id, share in shares.items():  # before anything is spawned on their slots
            continues = run_id in jobs and not jobs[run_id].terminal
            for worker in share.retired:
                self._exits.retire((run_id, worker), run_continues=continues)
        for run_id, share in shares.items():
            for worker in share.aborted:
                self._workers[run_id, worker].abort()
            for rank, worker_or_none in share.ranks.items():
                self._assign(jobs[run_id], rank, worker_or_none, access)
            for spare, gpu in zip_longest(share.spares, share.spare_gpus):
                if spare is None:
                    self._spawn(jobs[run_id], None, gpu or "", access)

    def facts(self) -> tuple[WorkerFact, ...]:
        """Return the state of all local workers, including any left from finished generations."""
        return self._roster.facts(self._monotonic())

    def known_keys(self) -> tuple[tuple[str, int, int], ...]:
        """Return the value of ``NodeReport.known_keys``."""
        return self._keys.counts()

    def reads_reports(self) -> bool:
        """Return whether a local worker is a spare or rank 0, for which the reports of all ranks are read."""
        facts = (local.fact for local in self._workers.values() if local.alive)
        return any(
            fact.rank == 0 if fact.generation else fact.phase is WorkerPhase.SPARE for fact in facts
        )

    def take_peer_report(self, report: NodeReport) -> None:
        """Forward the rendezvous keys in another node's report to the local ranks that need them."""
        for fact in report.workers:
            if fact.rendezvous:
                self.share_keys(fact.run_id, fact.generation, fact.rendezvous)

    def tell_ranks(
        self,
        generation: RunGeneration,
        ranks: Iterable[int],
        news: control.Released | control.Awaited,
    ) -> None:
        """Forward a barrier's release or progress message to the given local ranks."""
        concerned = {(generation.run_id, generation.number, rank) for rank in ranks}
        for local in self._workers.values():
            fact = local.fact
            if (fact.run_id, fact.generation, fact.rank) in concerned and local.link is not None:
                local.link.send(news)

    def _assign(self, job: Job, rank: int, worker: int | None, access: GpuAccess) -> None:
        """Assign a rank to a worker and send it pending requests; spawn a worker if ``worker`` is None."""
        if worker is None:
            self._spawn(job, self._next_join(job, rank, access), gpu_of_rank(job, rank), access)
            return
        local = self._workers[job.run_id, worker]
        join = self._next_join(job, rank, access, local.process)
        if local.is_silent:
            local.presume(join)
            self._changed()
            return
        keys = self._keys.known(job.run_id, join.generation)
        # A worker keeps training in its old generation until the new one's other ranks have started.
        joining = job.generation.joining if job.generation else ()
        if not join.at_boundary or have_joined(keys, join.generation, joining):
            self._tell(local, job, join, keys)
        else:
            self._awaited.add((job.run_id, join.generation))
        if _needs_commits(job.spec):
            local.send_committed(job.newest_checkpoint())
        if job.should_stop:
            local.send_stop()
        elif job.generation is not None and job.generation.vacated:
            notices = map(self._notice_s, {member.node for member in job.generation.members})
            notice_s = min((seconds for seconds in notices if seconds is not None), default=None)
            local.send_vacate(
                job.generation.number, notice_s, self._monotonic(), job.generation.leaving
            )
        elif job.has_pending_save:
            local.send_save(job.save_request)
        is_asked = job.generation is not None and job.generation.room_asked_at is not None
        local.send_make_room(join.generation if is_asked else 0)
        if local.fact.anomalies:
            local.forget_anomalies(job.health)
        if local.fact.shards or local.fact.former:
            local.forget_shards(
                {c.step for c in job.checkpoints if c.status is CheckpointStatus.COMMITTED}
            )

    def _next_join(
        self, job: Job, rank: int, access: GpuAccess, process: Process | None = None
    ) -> Join:
        join, gpu = next_join(job, rank, process), gpu_of_rank(job, rank)
        visible, note = access.visible(job, gpu), access.note_for(job, gpu)
        kept = state_for(job, self._state.known_job)
        return msgspec.structs.replace(
            join,
            host=self._rank_host(),
            visible_gpus=visible,
            gpu_note=note,
            has_kept_state=bool(kept.parts),
            state_note=kept.why_not,
            may_repeat=self._state.level >= Feature.FINDINGS and job.spec.max_restarts > 0,
        )

    def _tell(self, local: LocalWorker, job: Job, join: Join, keys: Mapping[str, bytes]) -> None:
        if local.told != join.generation:
            self._output.ship_log(local)  # earlier output belongs to the previous generation
        leaving = job.outgoing.number if job.outgoing else None
        if local.send_join(join, leaving=leaving):
            local.send_keys(keys)
            self._changed()

    def _spawn(self, job: Job, join: Join | None, gpu: str, access: GpuAccess) -> None:
        project = self._state.project(job.project)
        self._starts.spawn(self._spawner, job, project, join, gpu, access.visible(job, gpu))

    # --- messages from the forkserver ---

    def _recheck(self) -> None:
        self._spoke.set()
        self.converge(self._state)
        self._changed()

    def _on_running(self, running: Running) -> None:
        """Adopt a previous agent's worker and start the timeout for it to reconnect."""
        local = self._roster.adopt(running, self._monotonic())
        local.timeout_at_s = self._monotonic() + ADOPT_TIMEOUT_S

    def _on_exited(self, pid: int, status: int) -> None:
        local = self._roster.ended(pid)
        if local is not None and local.alive:
            local.exit_reason = self._confinement.limits.explain(local.fact.worker, status)
            self._exits.gone(local, status)

    # --- messages from workers ---

    def _on_connected(self, link: WorkerLink) -> bool:
        local = self._workers.get(link.worker)
        if local is None or not local.alive or (local.said_hello and not local.is_starting):
            return False
        if not self._confinement.is_genuine(link, local):
            return False
        is_unknown = local.adopted and not local.said_hello
        local.connect(link)
        self._exits.connected(local)
        if is_unknown:
            self._roster.introduce(local, link.hello)
        elif local.told:
            local.update(phase=WorkerPhase.CONNECTING)
        local.send_keys(self._keys.known(link.worker[0], local.told))
        self._recheck()
        return True

    def _on_closed(self, link: WorkerLink, reason: str) -> None:
        """Handle a closed control connection; ``reason`` is empty if the worker closed it."""
        local = self._workers.get(link.worker)
        if local is None or local.link is not link:
            return
        local.link = None
        if self._calm_end is not None:
            self._follow_calm()
        self._exits.disconnected(local, reason)

    def _on_message(self, worker: WorkerId, message: FromWorker) -> None:
        """Validate and dispatch a message from a worker.

        Raises:
            ProtocolViolation: the message is invalid or exceeds a limit; the server then disconnects.
        """
        local = self._workers.get(worker)
        if local is None or not local.alive:
            return
        local.last_message_s = self._monotonic()
        local.says_calm = isinstance(message, control.Progress) and message.is_calm
        if local.says_calm or self._calm_end is not None:
            self._follow_calm()
        message = self._confinement.checked(local.fact, message)
        if isinstance(
            message, control.Progress | control.Parked | control.Failed | control.Finished
        ):
            message = local.tail.mask.within(message)
        if self._copies.takes(local, message, self._changed):
            return
        if self._folders is not None and isinstance(message, control.FilesRequest):
            self._folders.take(local.fact.job_id, message, local.answer)
            return
        phase = local.fact.phase
        should_report = local.take(message)
        match message:
            case control.Progress(generation=generation, metrics=metrics) if metrics:
                # Its metrics for that generation are valid even if it has moved on.
                rank = local.rank_in(generation)
                if rank is not None:
                    fact = msgspec.structs.replace(local.fact, generation=generation, rank=rank)
                    self._output.ship_metrics(fact, metrics)
            case control.Rendezvous(key=key, value=value) if should_report:
                self.share_keys(worker[0], local.fact.generation, {key: value})
            case control.Arrive(generation=generation, name=name, value=value):
                if generation == local.fact.generation:
                    self._on_arrival(local.fact, name, value)
            case control.Failed() | control.Parked(program_end=ProgramEnd()):
                self._output.ship_log(local)
                local.update(last_lines=local.tail.last_lines)
        if isinstance(message, control.Finished | control.Parked | control.Failed):
            self._log_protection()  # a short job may be over before the next tick
        if local.fact.phase is not phase:
            self.converge(self._state)  # its instructions may depend on the phase
        if should_report:
            self._changed()

    def _on_arrival(self, fact: WorkerFact, name: str, value: int) -> None:
        generation = RunGeneration(fact.job_id, fact.run_id, fact.generation)
        try:
            self._arrived(Barrier(generation, name), fact.rank, value)
        except BarrierMessageRejected:
            raise ProtocolViolation(f"it waits at more than {MAX_OPEN} barriers") from None

    def share_keys(self, run_id: str, generation: int, keys: dict[str, bytes]) -> None:
        """Send newly learned rendezvous keys to the local workers assigned to their generation."""
        if new := self._keys.learn(run_id, generation, keys):
            for (run, _), local in self._workers.items():
                if (run, local.told) == (run_id, generation):
                    local.send_keys(new)
            if (run_id, generation) in self._awaited:
                self.converge(self._state)

    # --- regular duties ---

    async def _tick_forever(self) -> None:
        while True:
            await pause(TICK_S / 2 if self._exits.needs_frequent_checks() else TICK_S)
            self.tick()
            self._prune_when_due()

    def _follow_calm(self) -> None:
        """Slow the node down while all its scripts are calm, and until a worker falls silent."""
        if self._calm_end is not None:
            self._calm_end.cancel()
            self._calm_end = None
        set_calm((calm_s := self._exits.calm_for_s()) > 0)
        if calm_s > 0:
            self._calm_end = asyncio.get_running_loop().call_later(calm_s, set_calm, False)

    def tick(self) -> None:
        """Read the logs and enforce timeouts."""
        self._exits.tick()
        self._log_protection()
        if (began_s := self._monotonic()) >= self._rehearse_at_s:
            self._rehearse_at_s = began_s + REHEARSE_S
            self._direct_spares()
            self._rehearse_at_s += PAUSE_PER_ORDERS * (self._monotonic() - began_s)

    def _direct_spares(self) -> None:
        """Tell the spares of scripts which ranks to rehearse."""
        state, node = self._active, self._settings.node
        spares: dict[str, list[Process]] = {}
        for local in self._workers.values():
            if local.fact.phase is WorkerPhase.SPARE and not local.told and local.process.usable:
                spares.setdefault(local.fact.job_id, []).append(local.process)
        for job in filter(None, map(state.jobs.get, spares)):
            if job.spec.script is None or node not in state.nodes:
                continue
            access = GpuAccess(state, state.nodes[node], self._settings.unrequested_gpus)
            handovers = handovers_of(job, self._facts_on)
            dealt = parts_of(job, state.nodes, node, spares[job.job_id], handovers)
            for worker, parts in dealt.items():
                joins = [self._next_join(part.job, part.rank, access) for part in parts]
                self._workers[job.run_id, worker].send_rehearse(order_of(parts, joins, handovers))

    def _facts_on(self, node: str) -> Iterable[WorkerFact]:
        if node == self._settings.node:
            return [local.fact for local in self._workers.values()]
        return report.workers if (report := self._report_of(node)) else ()

    def _log_protection(self) -> None:
        self._protection.update(self._active.jobs, self._workers.values(), self._monotonic())

    def _prune_when_due(self) -> None:
        if self._current():  # by then the workers of an earlier agent are known
            alive = {worker for (_, worker), local in self._workers.items() if local.alive}
            self._confinement.limits.sweep(alive)
        if self._folders is not None:
            busy = {run_id for (run_id, _), local in self._workers.items() if local.alive}
            self._folders.sweep_when_due(self._settings.runs_dir, busy)
        if self._output.prune_due and self._current():  # until then, the state lacks some jobs
            self._output.prune(
                {job.run_id for job in self._state.jobs.values()},
                {worker for worker, local in self._workers.items() if local.alive},
            )


def _needs_commits(spec: JobSpec) -> bool:
    """Return whether a job's workers use or wait for checkpoints, and so need commit notifications."""
    saving = spec.checkpointing
    return bool(
        saving.delta
        or saving.best_count
        or saving.keep_every_n_steps
        or spec.health.on_divergence
        or saves_milestones(spec)
    )
