"""One worker process of this node: what is known of it, from its spawn to the last line of its log.

Takes the worker's messages into its ``WorkerFact``, as ``worker_facts`` says; the supervisor decides what follows.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec

from distroml.common.lru import trim
from distroml.common.text.shortening import shortened
from distroml.model import Checkpoint
from distroml.model.jobs.health import JobHealth
from distroml.model.reports import Former, WorkerFact, WorkerPhase
from distroml.runtime.agent.assignment import Process
from distroml.runtime.agent.log_tail import LogTail
from distroml.runtime.agent.processes import worker_facts
from distroml.runtime.agent.processes.worker_server import WorkerLink
from distroml.runtime.control import messages as control
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.memory_notes import MemoryNote
from distroml.runtime.control.messages import (
    FromWorker,
    Join,
)
from distroml.runtime.control.rendezvous_keys import in_parts

SAME_DEADLINE_S = 0.5
"""Deadlines that differ by less are one: reports take their time."""
KEPT_RANKS = 4
"""Generations whose rank is remembered: a worker's last metrics of one may come late."""


class LocalWorker:
    """One worker process and everything known of it.

    Args:
        now_s: monotonic seconds at its spawn.
        join: what it was spawned to become; None for a spare.
        from_end: what is in its log already was read by an earlier agent.
    """

    def __init__(
        self,
        fact: WorkerFact,
        log_path: Path,
        now_s: float,
        join: Join | None = None,
        *,
        from_end: bool = False,
    ) -> None:
        self.fact = fact
        self.tail = LogTail(log_path, from_end=from_end)
        self.spawned_s = now_s
        self.link: WorkerLink | None = None
        self.group = fact.pid
        """Its process group, whose leader the forkserver has forked: the worker itself, or its starter."""
        self.said_hello = False
        self.is_starting = False
        """Whether only its starter has said hello so far."""
        self.adopted = False
        """Whether an earlier agent spawned it."""
        self.uid: int | None = None
        """Its user, if this agent spawned it in a sandbox."""
        self.stop_sent = False
        self._vacated = 0
        """The generation that it was last asked to end with a checkpoint."""
        self._deadline_s = -math.inf
        """The deadline that it was last notified of."""
        self.killed_at_s: float | None = None
        self.exit_code: int | None = None
        """Set once the process is gone; its last frames may still be on their way."""
        self.excuse = ""
        """Why it ended, if the agent knows and the worker itself could not report it."""
        self.memory_note: MemoryNote | None = None
        """What it expected to need of host memory."""
        self.timeout_at_s: float | None = None
        """When the supervisor stops waiting for what should follow (last frames, or the exit)."""
        self.heard_s = now_s
        """When it last sent a message."""
        self.stopped_since_s: float | None = None
        """Since when its process was seen to be stopped."""
        self.stale_frames = 0
        """Number of frames about generations that it does not belong to."""
        self._told = join
        self._leaving: int | None = None
        """The generation that its run leaves by the planned change for which it was told to join."""
        self._told_committed = join.checkpoint if join else None
        self._ranks = {fact.generation: fact.rank}
        self._aborted = 0
        self._save_sent = (0, 0)
        self._keys_sent: set[str] = set()

    @property
    def is_unidentified(self) -> bool:
        """Whether an earlier agent spawned it and it may still introduce itself."""
        return self.is_silent and self.alive and self.killed_at_s is None

    @property
    def is_silent(self) -> bool:
        """An earlier agent spawned it, and this one never learned which rank it has."""
        return self.adopted and not self.said_hello and not self.told

    def introduce(self, hello: control.Hello) -> None:
        """Take the introduction of a worker that an earlier agent spawned."""
        if hello.generation > 0:
            self._told = Join(
                generation=hello.generation,
                rank=hello.rank,
                local_rank=0,
                world_size=0,
                checkpoint=None,
            )
        self._ranks = {hello.generation: hello.rank}
        phase = WorkerPhase.CONNECTING if hello.generation > 0 else WorkerPhase.SPARE
        self.update(generation=hello.generation, rank=hello.rank, step=hello.step, phase=phase)
        self.update(gpu=hello.gpu[: worker_facts.MAX_GPU_CHARS])

    def connect(self, link: WorkerLink) -> None:
        """Take its control connection. If that succeeds its starter's, all orders are due again."""
        before, was_starting, hello = self.link, self.is_starting, link.hello
        self.link, self.said_hello, self.is_starting = link, True, hello.starter == hello.pid
        if hello.starter and not self.is_starting:
            self.update(pid=hello.pid)
        if not was_starting:
            return
        if before is not None:
            before.close()
        self.stop_sent, self._vacated, self._aborted, self._save_sent = False, 0, 0, (0, 0)
        self._told_committed = self._told.checkpoint if self._told else None
        self._keys_sent.clear()
        if self._told is not None and self._told.generation > hello.generation:
            link.send(self._told)

    def presume(self, join: Join) -> None:
        """Treat a process that ended without a message as the rank that nobody else has, so that this rank's end is
        reported.
        """
        self._told = join
        self._ranks = {join.generation: join.rank}
        self.update(generation=join.generation, rank=join.rank, step=join.resume_step)

    @property
    def alive(self) -> bool:
        """Whether the end of the process is not settled yet."""
        return self.fact.ended_at is None

    @property
    def killable(self) -> bool:
        """Whether ``group`` still names its process group: known, and not reaped as far as this agent knows."""
        return self.alive and self.group is not None and self.exit_code is None

    @property
    def told(self) -> int:
        """Generation that it was told to join last; 0 for a spare."""
        return self._told.generation if self._told else 0

    @property
    def process(self) -> Process:
        """What the assignment needs to know of it."""
        fact, told = self.fact, self._told
        ending = self.exit_code is not None or self.killed_at_s is not None
        return Process(
            worker=fact.worker,
            told=self.told,
            rank=told.rank if told else fact.rank,
            joined=fact.generation,
            ranks=dict(self._ranks),
            phase=fact.phase,
            alive=self.alive,
            silent=self.is_silent,
            gpu=fact.gpu,
            usable=self.alive and not ending and fact.failure is None and fact.outcome is None,
        )

    def observed(self, now_s: float) -> WorkerFact:
        """The facts about the worker, with its waiting times as of now."""
        if not self.alive:
            return self.fact
        stopped = 0.0 if self.stopped_since_s is None else now_s - self.stopped_since_s
        return msgspec.structs.replace(self.fact, silent_s=now_s - self.heard_s, stopped_s=stopped)

    def stopped_at(self, now_s: float | None) -> None:
        """Its process was seen to be stopped; None: it runs, or is thought to."""
        if now_s is None or self.stopped_since_s is None:
            self.stopped_since_s = now_s

    def rank_in(self, generation: int) -> int | None:
        """Which rank it had, or has, in one of its last generations."""
        return self._ranks.get(generation)

    def update(self, **changes: object) -> None:
        """Change the facts about the worker."""
        self.fact = msgspec.structs.replace(self.fact, **changes)

    # --- messages from the worker ---

    def take(self, message: FromWorker) -> bool:
        """Take a message; returns whether others should be notified soon.

        Messages about a generation other than its current or assigned one are counted and dropped.

        Raises:
            ProtocolViolation: the message exceeds a limit.
        """
        generation = worker_facts.generation_in(message)
        former = self.fact.former
        if former is not None and generation == former.generation:
            return self._on_late_shard(former, message)
        if generation is not None and generation != self.fact.generation:
            if self._told is None or generation != self._told.generation:
                self.stale_frames += 1
                return False
            self._enter(self._told)
        match message:
            case control.Progress():
                return self._on_progress(message)
            case control.Parked():
                return self._on_parked(message)
            case control.Rendezvous(key=key, value=value):
                self.fact = worker_facts.with_key(self.fact, key, value)
            case control.ShardDurable() | control.ShardAbandoned():
                self.update(**worker_facts.saved(self.fact, message))
            case control.AnomalyFound(anomaly=anomaly):
                self.fact = worker_facts.with_anomaly(self.fact, anomaly)
            case control.Failed(failure=failure, step=step):
                self.update(phase=WorkerPhase.FAILED, failure=failure, step=step)
            case control.Finished(outcome=outcome):
                bounded = worker_facts.bounded(outcome)
                self.update(phase=WorkerPhase.FINISHED, outcome=bounded, step=outcome.step)
            case control.Hello() | control.Arrive() | control.NeedCheckpoint():
                return False
        return True

    def _on_late_shard(self, former: Former, message: FromWorker) -> bool:
        """Take a message about a shard that it began to save before a planned change. Others of that generation are
        stale.
        """
        if not isinstance(message, control.ShardDurable | control.ShardAbandoned):
            self.stale_frames += 1
            return False
        self.update(former=msgspec.structs.replace(former, **worker_facts.saved(former, message)))
        return True

    def begin_copying(self, step: int) -> None:
        """Its shard of a checkpoint is durable on this node; others are to have it before it counts."""
        self.update(copying=(*self.fact.copying, step))

    def end_copying(
        self, step: int, message: control.ShardDurable | control.ShardAbandoned
    ) -> None:
        """Other nodes have the shard too, or it is given up; the worker itself may have ended, or moved on."""
        fact = self.fact
        left = list(fact.copying)
        if step in left:
            left.remove(step)
        self.update(copying=tuple(left))
        former = fact.former
        if message.generation == fact.generation:
            self.update(**worker_facts.saved(fact, message))
        elif former is not None and message.generation == former.generation:
            self._on_late_shard(former, message)
        else:
            self.stale_frames += 1

    def _on_progress(self, message: control.Progress) -> bool:
        fact = self.fact
        if fact.phase is WorkerPhase.PARKED:
            return False  # only a heartbeat that repeats its last position
        self.fact = worker_facts.progressed(fact, message)
        return worker_facts.is_urgent(fact, message)

    def _on_parked(self, message: control.Parked) -> bool:
        fact, told = self.fact, self._told
        if told is not None and told.drops_state_of(message.generation):
            message = msgspec.structs.replace(message, has_state=False, step=0)
        step = max(fact.step, message.step)
        self.update(has_state=fact.has_state or message.has_state)
        if message.generation == fact.generation:
            self.update(
                phase=WorkerPhase.PARKED,
                step=step,
                parked_at=message.at,
                parked_reason=shortened(message.reason, worker_facts.MAX_REASON_BYTES),
                bereft=message.bereft,
                program_end=message.program_end,
                rendezvous={},
                waiting_s=0.0,
                data_waiting_s=0.0,
                data_problem="",
            )
            return True
        if fact.marks.left_at is None:
            marks = msgspec.structs.replace(fact.marks, left_at=message.at)
            self.update(step=step, marks=marks)
        return False

    def _enter(self, join: Join) -> None:
        """Record that it is in another generation now. What it reported about the former one does not count any more."""
        self._keys_sent.clear()
        self.stopped_since_s = None  # that may have been its script of the generation before
        self._ranks[join.generation] = join.rank
        trim(self._ranks, KEPT_RANKS)
        self.fact = worker_facts.joined(self.fact, join, self._leaving)

    # --- messages to the worker ---

    def tell(self, join: Join, *, leaving: int | None = None) -> bool:
        """Tell it to join as that rank of that generation, unless it was told already; returns
        whether it was told now.

        One that has done its last step is told nothing: its outcome is that of the generation which it was in.

        Args:
            leaving: the generation that the run leaves by a planned change; what it saved there still counts.
        """
        told = self._told
        if self.fact.outcome is not None:
            return False
        if (self.fact.generation, self.fact.rank) == (join.generation, join.rank):
            return False
        known = told and (told.generation, told.rank, told.at_boundary)
        if self.link is None or known == (join.generation, join.rank, join.at_boundary):
            return False
        if known and told and told.generation == join.generation:
            # It was to leave after a complete step, and has left for a generation that is over as well.
            self.link.send(control.Abort(generation=join.generation - 1))
        self._told, self._told_committed = join, join.checkpoint
        self._leaving = leaving
        self.link.send(join)
        if not join.at_boundary:
            self._enter(join)
        return True

    def answer(self, done: control.FilesDone) -> None:
        """Forward the result of a request, if the worker is still connected."""
        if self.link is not None:
            self.link.send(done)

    def abort(self) -> None:
        """Have it leave the collectives of all that it was told to join, once."""
        told = max(self.told, self.fact.generation)
        parked = self.fact.phase is WorkerPhase.PARKED and self.told == self.fact.generation
        if self.link is not None and self._aborted < told and not parked:
            self._aborted = told
            self.link.send(control.Abort(generation=told))

    def send_keys(self, keys: Mapping[str, bytes]) -> None:
        """Pass on rendezvous keys that it does not have yet, of the generation that it was told to join."""
        new = {
            key: value
            for key, value in keys.items()
            if key not in self._keys_sent and key not in self.fact.rendezvous
        }
        if self.link is not None:
            for part in in_parts(new):
                self.link.send(control.RendezvousKeys(keys=part))
            self._keys_sent.update(new)

    def send_committed(self, checkpoint: Checkpoint | None) -> None:
        """Notify it of the run's newest good checkpoint, unless it already knows."""
        if self.link is not None and self._told_committed != checkpoint:
            self._told_committed = checkpoint
            self.link.send(control.Committed(checkpoint=checkpoint))

    def send_stop(self) -> None:
        """Ask it, once, to stop at a step boundary."""
        if self.link is not None and not self.stop_sent:
            self.stop_sent = True
            self.link.send(control.Stop())

    def send_save(self, request: int) -> None:
        """Ask it, once per generation, to save a checkpoint."""
        asked = (self.fact.generation, request)
        if self.link is not None and self._save_sent < asked:
            self._save_sent = asked
            self.link.send(control.Save(generation=self.fact.generation, request=request))

    def send_vacate(self, generation: int, notice_s: float | None, now_s: float) -> None:
        """Ask it to end its generation with a checkpoint: once, and again for each new deadline.

        If the notice is withdrawn, it keeps the time that it was promised.
        """
        deadline_s = self._deadline_s if notice_s is None else now_s + notice_s
        is_new = not math.isclose(deadline_s, self._deadline_s, abs_tol=SAME_DEADLINE_S)
        if self.link is not None and (self._vacated < generation or is_new):
            self._vacated, self._deadline_s = generation, deadline_s
            self.link.send(control.Vacate(generation=generation, notice_s=notice_s))

    def forget_shards(self, committed: Collection[int]) -> None:
        """Shards of committed steps need not be reported any more."""
        kept = tuple(shard for shard in self.fact.shards if shard.step not in committed)
        if kept != self.fact.shards:
            self.update(shards=kept)
        former = self.fact.former
        if former is not None and any(shard.step in committed for shard in former.shards):
            left = tuple(shard for shard in former.shards if shard.step not in committed)
            self.update(former=msgspec.structs.replace(former, shards=left))

    def forget_anomalies(self, health: JobHealth) -> None:
        """Those that the log has need not be reported any more."""
        kept = tuple(one for one in self.fact.anomalies if not health.has_recorded(one))
        if len(kept) < len(self.fact.anomalies):
            self.update(anomalies=kept)

    # --- its end ---

    def settle_end(self) -> None:
        """Record the end of the process, once it is gone and all its messages were taken."""
        fact = self.fact
        failure = fact.failure
        if failure is None and fact.outcome is None and self.excuse:
            failure = worker_facts.failure_of(self.excuse)
        phase = WorkerPhase.EXITED
        if fact.outcome is not None:
            phase = WorkerPhase.FINISHED
        elif failure is not None:
            phase = WorkerPhase.FAILED
        self.link = None
        self.update(
            phase=phase,
            exit_code=self.exit_code,
            failure=failure,
            ended_at=host_time(),
            last_lines=self.tail.last_lines,
            rendezvous={},
        )
