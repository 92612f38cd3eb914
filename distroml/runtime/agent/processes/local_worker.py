"""The agent's record of one worker process, from its spawn to the last line of its log.

The worker's messages update its ``WorkerFact`` through ``worker_facts``; the supervisor decides how to react.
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
"""The tolerance within which two deadlines count as equal, since reports arrive with some delay."""
KEPT_RANKS = 4
"""The number of generations whose rank is remembered, since their last metrics may arrive late."""


class LocalWorker:
    """One worker process: its reported state, its connection, and the requests already sent to it.

    Args:
        now_s: the monotonic time of the spawn.
        join: the rank that the worker was spawned for; None for a spare.
        from_end: skip the existing log contents, which a previous agent has read.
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
        """The process group id: the pid of the forked process, which is the worker or its starter."""
        self.said_hello = False
        self.is_starting = False
        """Whether only the starter, the process that launches the actual worker, has connected so far."""
        self.adopted = False
        """Whether a previous agent spawned the worker."""
        self.uid: int | None = None
        """The worker's Unix user, if this agent spawned it in a sandbox."""
        self.stop_sent = False
        self._vacated = 0
        """The generation of the last ``Vacate`` request sent."""
        self._room_sent = 0
        """The generation of the last ``MakeRoom`` request sent."""
        self._deadline_s = -math.inf
        """The deadline of the last ``Vacate`` request sent."""
        self.killed_at_s: float | None = None
        self.exit_code: int | None = None
        """The exit code once the process is gone. Its last frames may still be unread."""
        self.exit_reason = ""
        """The cause of the exit, if the agent knows it and the worker could not report it."""
        self.memory_note: MemoryNote | None = None
        """The worker's estimate of the host memory that it needs, parsed from its log."""
        self.timeout_at_s: float | None = None
        """The deadline for the next expected event: a connection, the last frames, or the exit."""
        self.last_message_s = now_s
        """The time of the worker's last message."""
        self.says_calm = False
        """Whether the worker's last message has said that its script is calm."""
        self.stopped_since_s: float | None = None
        """The time at which the process was first seen suspended; None while it runs."""
        self.stale_frames = 0
        """The number of frames dropped because they concerned another generation."""
        self._told = join
        self._leaving: int | None = None
        """The outgoing generation, if the last ``Join`` was part of a planned change."""
        self._told_committed = join.checkpoint if join else None
        self._ranks = {fact.generation: fact.rank}
        self._aborted = 0
        self._save_sent = (0, 0)
        self._keys_sent: set[str] = set()
        self._rehearse_sent: control.Rehearse | None = None

    @property
    def is_unidentified(self) -> bool:
        """Whether this is a live adopted worker that has yet to report its rank."""
        return self.is_silent and self.alive and self.killed_at_s is None

    @property
    def is_silent(self) -> bool:
        """Whether this is an adopted worker, alive or not, whose rank is unknown."""
        return self.adopted and not self.said_hello and not self.told

    def introduce(self, hello: control.Hello) -> None:
        """Record the generation, rank and step that an adopted worker reports on connecting."""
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
        """Attach a control connection. If it replaces the starter's, all requests are sent again."""
        before, was_starting, hello = self.link, self.is_starting, link.hello
        self.link, self.said_hello, self.is_starting = link, True, hello.starter == hello.pid
        if hello.starter and not self.is_starting:
            self.update(pid=hello.pid)
        if not was_starting:
            return
        if before is not None:
            before.close()
        self.stop_sent, self._vacated, self._aborted, self._save_sent = False, 0, 0, (0, 0)
        self._room_sent = 0
        self._told_committed = self._told.checkpoint if self._told else None
        self._keys_sent.clear()
        if self._told is not None and self._told.generation > hello.generation:
            link.send(self._told)

    def presume(self, join: Join) -> None:
        """Attribute an unclaimed rank to a worker that exited unidentified, so that the exit is reported."""
        self._told = join
        self._ranks = {join.generation: join.rank}
        self.update(generation=join.generation, rank=join.rank, step=join.resume_step)

    @property
    def alive(self) -> bool:
        """Whether the worker is running, or its exit has not been finalized yet."""
        return self.fact.ended_at is None

    @property
    def killable(self) -> bool:
        """Whether ``group`` is safe to signal: it is known and has not been reported as reaped."""
        return self.alive and self.group is not None and self.exit_code is None

    @property
    def told(self) -> int:
        """The generation that the worker was last instructed to join; 0 for a spare."""
        return self._told.generation if self._told else 0

    @property
    def process(self) -> Process:
        """The summary of this worker that rank assignment uses."""
        fact, join_sent = self.fact, self._told
        ending = self.exit_code is not None or self.killed_at_s is not None
        return Process(
            worker=fact.worker,
            told=self.told,
            rank=(join_sent or fact.spare or fact).rank,
            rehearses=tuple(fact.spare.by_rank) if fact.spare else (),
            joined=fact.generation,
            ranks=dict(self._ranks),
            phase=fact.phase,
            alive=self.alive,
            silent=self.is_silent,
            gpu=fact.gpu,
            usable=self.alive and not ending and fact.failure is None and fact.outcome is None,
        )

    def observed(self, now_s: float) -> WorkerFact:
        """Return the worker's state, with how long it has been silent and suspended as of ``now_s``."""
        if not self.alive:
            return self.fact
        stopped = 0.0 if self.stopped_since_s is None else now_s - self.stopped_since_s
        return msgspec.structs.replace(
            self.fact, silent_s=now_s - self.last_message_s, stopped_s=stopped
        )

    def stopped_at(self, now_s: float | None) -> None:
        """Record that the process was seen suspended at ``now_s``; None marks it as running."""
        if now_s is None or self.stopped_since_s is None:
            self.stopped_since_s = now_s

    def rank_in(self, generation: int) -> int | None:
        """Return the worker's rank in a recent generation, or None if it had none."""
        return self._ranks.get(generation)

    def update(self, **changes: object) -> None:
        """Replace the given fields of the worker's ``WorkerFact``."""
        self.fact = msgspec.structs.replace(self.fact, **changes)

    # --- messages from the worker ---

    def take(self, message: FromWorker) -> bool:
        """Apply a message from the worker, and return whether other nodes should be notified soon.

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
        """Record the result of a shard save that started before a planned change.

        All other messages from that generation are stale and are dropped.
        """
        if not isinstance(message, control.ShardDurable | control.ShardAbandoned):
            self.stale_frames += 1
            return False
        self.update(former=msgspec.structs.replace(former, **worker_facts.saved(former, message)))
        return True

    def begin_copying(self, step: int) -> None:
        """Record that a checkpoint shard is durable locally and must be replicated before it counts."""
        self.update(copying=(*self.fact.copying, step))

    def end_copying(
        self, step: int, message: control.ShardDurable | control.ShardAbandoned
    ) -> None:
        """Record that a shard's replication finished or was abandoned.

        The worker may have exited or joined another generation in the meantime.
        """
        fact = self.fact
        remaining = list(fact.copying)
        if step in remaining:
            remaining.remove(step)
        self.update(copying=tuple(remaining))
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
        fact, join_sent = self.fact, self._told
        if join_sent is not None and join_sent.drops_state_of(message.generation):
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
        """Move the worker's record to a new generation, clearing the previous generation's state."""
        self._keys_sent.clear()
        self.stopped_since_s = None  # it may refer to the previous generation's script
        self._ranks[join.generation] = join.rank
        trim(self._ranks, KEPT_RANKS)
        self.fact = worker_facts.joined(self.fact, join, self._leaving)

    # --- messages to the worker ---

    def send_join(self, join: Join, *, leaving: int | None = None) -> bool:
        """Send ``join`` to the worker unless it already has it, and return whether it was sent.

        A worker that has finished its last step gets no ``Join``: its outcome belongs to the generation in which it
        finished.

        Args:
            leaving: the outgoing generation of a planned change; shards saved there still count.
        """
        join_sent = self._told
        if self.fact.outcome is not None:
            return False
        if (self.fact.generation, self.fact.rank) == (join.generation, join.rank):
            return False
        known = join_sent and (join_sent.generation, join_sent.rank, join_sent.at_boundary)
        if self.link is None or known == (join.generation, join.rank, join.at_boundary):
            return False
        if known and join_sent and join_sent.generation == join.generation:
            # The worker was to switch at a step boundary, but has meanwhile entered a generation that is over too.
            self.link.send(control.Abort(generation=join.generation - 1))
        self._told, self._told_committed = join, join.checkpoint
        self._leaving = leaving
        self.link.send(join)
        if not join.at_boundary:
            self._enter(join)
        return True

    def answer(self, done: control.FilesDone) -> None:
        """Send the worker the result of its file request, if it is still connected."""
        if self.link is not None:
            self.link.send(done)

    def abort(self) -> None:
        """Instruct the worker, once, to abort the collectives of every generation assigned to it."""
        generation = max(self.told, self.fact.generation)
        parked = self.fact.phase is WorkerPhase.PARKED and self.told == self.fact.generation
        if self.link is not None and self._aborted < generation and not parked:
            self._aborted = generation
            self.link.send(control.Abort(generation=generation))

    def send_keys(self, keys: Mapping[str, bytes]) -> None:
        """Send the worker the rendezvous keys that it does not have yet."""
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
        """Notify the worker of the run's newest valid checkpoint, unless it already knows."""
        if self.link is not None and self._told_committed != checkpoint:
            self._told_committed = checkpoint
            self.link.send(control.Committed(checkpoint=checkpoint))

    def send_stop(self) -> None:
        """Request, once, that the worker stop at a step boundary."""
        if self.link is not None and not self.stop_sent:
            self.stop_sent = True
            self.link.send(control.Stop())

    def send_save(self, request: int) -> None:
        """Request a checkpoint from the worker, once per generation and request number."""
        request_key = (self.fact.generation, request)
        if self.link is not None and self._save_sent < request_key:
            self._save_sent = request_key
            self.link.send(control.Save(generation=self.fact.generation, request=request))

    def send_rehearse(self, order: control.Rehearse) -> None:
        """Tell a script's spare which place to prepare for, unless it already knows."""
        if self.link is not None and self._rehearse_sent != order:
            self._rehearse_sent = order
            self.link.send(order)

    def send_make_room(self, generation: int) -> None:
        """Tell a script's worker which generation is to end so that the run can grow, or 0 for none, unless it knows."""
        if self.link is not None and self._room_sent != generation:
            self._room_sent = generation
            self.link.send(control.MakeRoom(generation=generation))

    def send_vacate(
        self, generation: int, notice_s: float | None, now_s: float, leaving: tuple[int, ...] = ()
    ) -> None:
        """Request that the worker save a checkpoint and leave its generation.

        The request is sent once, and again whenever the deadline changes. If the termination notice is withdrawn, the
        last deadline still applies.
        """
        deadline_s = self._deadline_s if notice_s is None else now_s + notice_s
        is_new = not math.isclose(deadline_s, self._deadline_s, abs_tol=SAME_DEADLINE_S)
        if self.link is not None and (self._vacated < generation or is_new):
            self._vacated, self._deadline_s = generation, deadline_s
            self.link.send(
                control.Vacate(generation=generation, notice_s=notice_s, leaving=leaving)
            )

    def forget_shards(self, committed: Collection[int]) -> None:
        """Stop reporting the shards of steps that are committed."""
        pending = tuple(shard for shard in self.fact.shards if shard.step not in committed)
        if pending != self.fact.shards:
            self.update(shards=pending)
        former = self.fact.former
        if former is not None and any(shard.step in committed for shard in former.shards):
            remaining = tuple(shard for shard in former.shards if shard.step not in committed)
            self.update(former=msgspec.structs.replace(former, shards=remaining))

    def forget_anomalies(self, health: JobHealth) -> None:
        """Stop reporting the anomalies that the replicated log has recorded."""
        pending = tuple(
            anomaly for anomaly in self.fact.anomalies if not health.has_recorded(anomaly)
        )
        if len(pending) < len(self.fact.anomalies):
            self.update(anomalies=pending)

    # --- its end ---

    def settle_end(self) -> None:
        """Finalize the worker's state after its process has exited and all its messages are handled."""
        fact = self.fact
        failure = fact.failure
        if failure is None and fact.outcome is None and self.exit_reason:
            failure = worker_facts.failure_of(self.exit_reason)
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
