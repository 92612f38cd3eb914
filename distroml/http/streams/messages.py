"""The messages of a job's stream (metrics, logs, states and resources), shared by WebSocket and SSE.

Each reader pulls from its own ``follow`` generator. Nothing is queued, so a slow reader costs only its connection.
Every message that can be missed carries a cursor, which consists of a log position and a history position and is
therefore valid at every node. Delivery from a cursor is exactly once for metrics and logs. The same holds for state
changes while the node retains their events; after that, the current state is sent instead.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Mapping
from enum import StrEnum
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from distroml.errors import InvalidRequest, Unavailable
from distroml.http.services import LogLine, MetricPoint, Services
from distroml.http.streams.cursor import Cursor, decode_cursor
from distroml.http.streams.job_events import Position
from distroml.http.views.cluster import resources_view
from distroml.http.views.jobs import (
    OUTCOME_MEANING,
    NotFinite,
    Timestamp,
    WorkerView,
    facts_of,
    job_view,
    not_finite,
    timestamp,
)
from distroml.model import Event, Job
from distroml.model.layout.protection import Protection

BATCH_RECORDS = 500
"""The number of history records read at a time, which bounds the memory of one stream."""
MESSAGES_PER_TURN = 32
"""The number of records sent before yielding to the event loop. Writes to a fast client never yield by themselves."""
END_SETTLE_S = 1.0
"""How long a finished job's history must be quiet before its stream closes. Late batches come from peers."""
END_SETTLE_MOST_S = 5.0
CATCH_UP_S = 2.0
"""How long to wait for this node to reach a cursor's log index before responding with 503."""
CATCH_UP_POLL_S = 0.02
NOW = "now"
"""The cursor value that skips all records from before the client connected."""


class MessageType(StrEnum):
    """The message types that a reader can select with ``types=``."""

    METRIC = "metric"
    STATE = "state"
    LOG = "log"
    CHECKPOINT = "checkpoint"
    RESOURCE = "resource"


class MetricMessage(Struct, frozen=True, tag="metric", tag_field="type", kw_only=True):
    """The metrics of one completed step at one rank. Each metric, such as ``loss``, is a top-level member."""

    step: int
    epoch: int
    generation: int
    rank: int
    at: Timestamp
    cursor: str
    not_finite: NotFinite | UnsetType = UNSET


class StateMessage(Struct, frozen=True, tag="state", tag_field="type", kw_only=True):
    """A stream message with the job's new status and the reason for it."""

    status: str
    outcome: Annotated[str | None, Meta(description=OUTCOME_MEANING)] = None
    reason: str
    generation: int
    index: int
    at: Timestamp
    cursor: str


class CheckpointMessage(Struct, frozen=True, tag="checkpoint", tag_field="type", kw_only=True):
    """A stream message reporting that a checkpoint was committed, abandoned, found corrupt or retired."""

    event: str
    step: int
    reason: str
    index: int
    at: Timestamp
    cursor: str


class LogMessage(Struct, frozen=True, tag="log", tag_field="type", kw_only=True):
    """One line of a worker's output."""

    rank: int
    generation: int
    line: str
    at: Timestamp
    cursor: str


class ResourceMessage(Struct, frozen=True, tag="resource", tag_field="type", kw_only=True):
    """The job's workers and progress, and the cluster's free slots. Sent on change, at most once per second."""

    workers: list[WorkerView]
    slots_total: int
    slots_free: int
    nodes: dict[str, str]
    step: int
    total_steps: int | None
    epoch: int
    eta_s: float | None
    reason: Annotated[
        str, Meta(description="why the job has this status, and what it is waiting for")
    ] = ""
    protection: Protection | None = None


class EndMessage(Struct, frozen=True, tag="end", tag_field="type", kw_only=True):
    """The last message of a stream, sent when the job has finished or was removed."""

    status: str
    outcome: Annotated[str | None, Meta(description=OUTCOME_MEANING)] = None
    reason: str
    cursor: str


MESSAGES = (
    MetricMessage,
    StateMessage,
    CheckpointMessage,
    LogMessage,
    ResourceMessage,
    EndMessage,
)


class Message(Struct, frozen=True):
    """A serialized stream message. ``cursor`` is empty if the stream cannot be resumed from this message."""

    type: str
    data: bytes
    cursor: str = ""


HEARTBEAT = Message("heartbeat", b"")
"""The keep-alive message for idle SSE connections. WebSockets use pings instead."""


class MessageFilter(Struct, frozen=True):
    """A reader's filter on the messages of a stream."""

    types: frozenset[MessageType]
    rank: int | None = None
    """The rank whose log lines are sent, or None for all ranks."""


class _Settling:
    """Detects when the records of a finished job have stopped arriving."""

    def __init__(self) -> None:
        self._over_since: float | None = None
        self._quiet_since = 0.0

    def done(self, now: float, *, fresh: bool) -> bool:
        """Return whether the stream may close. ``fresh`` is whether the latest read returned any records."""
        if self._over_since is None:
            self._over_since = self._quiet_since = now
        if fresh:
            self._quiet_since = now
        return (
            now - self._quiet_since >= END_SETTLE_S or now - self._over_since >= END_SETTLE_MOST_S
        )


class Reader:
    """Produces the messages of a job's stream for one client, and tracks the client's position.

    Raises (from ``open``):
        InvalidRequest: the cursor cannot be read.
        Unavailable: the cursor is ahead of this node, which has yet to catch up.
    """

    def __init__(
        self, services: Services, job: Job, cursor: Cursor | None, wanted: MessageFilter
    ) -> None:
        self._services = services
        self._history = services.history
        self._job = job
        self._types, self._rank = wanted.types, wanted.rank
        index = services.state().index
        self._greet = cursor is None
        self._from_now = False
        self._position = cursor.position if cursor else Position(index + 1)
        self._at = cursor.history if cursor else None
        self._last_sent_state: tuple[str, str, int] | None = None
        self._resource: ResourceMessage | None = None
        self._resource_due = 0.0

    @classmethod
    async def open(
        cls, services: Services, job: Job, cursor: str | None, wanted: MessageFilter
    ) -> Reader:
        """Create a reader that starts at ``cursor``.

        With None, the reader gets the current state and all retained records; with ``now``, the state and only new
        records. From ``now`` the state is sent regardless of ``types``, because the client needs its cursor to resume
        at another node without missing messages.
        """
        if cursor is None or cursor == NOW:
            reader = cls(services, job, None, wanted)
            if cursor == NOW:
                reader._from_now = True
                reader._at = await services.history.end_position(job.job_id)
            return reader
        start = decode_cursor(cursor, job.job_id)
        await _catch_up(services, start.position)
        try:
            await services.history.read_after(job.job_id, start.history, 1)
        except ValueError:
            raise InvalidRequest(
                "The cursor does not fit this job's history.", field="cursor"
            ) from None
        return cls(services, job, start, wanted)

    async def follow(self) -> AsyncGenerator[Message]:
        """Yield the stream's messages until the job finishes. The last one has the type ``end``."""
        job_id = self._job.job_id
        wake = asyncio.Event()
        settling = _Settling()
        beat_at = time.monotonic()
        with self._services.events.watch(job_id, wake), self._history.watch(job_id, wake):
            if self._greet:
                state = self._state_now()
                if self._from_now or MessageType.STATE in self._types:
                    yield state
            while True:
                wake.clear()
                for message in self._changes():
                    yield message
                if self._job.terminal and job_id in self._services.state().jobs:
                    # A node that was unavailable must not end the stream before it has the last lines.
                    await self._history.caught_up(job_id)
                batch = await self._history.read_after(job_id, self._at, BATCH_RECORDS)
                for number, (record, position) in enumerate(batch.records, 1):
                    if number % MESSAGES_PER_TURN == 0:
                        await asyncio.sleep(0)
                    self._at = position
                    if (record_message := self._record(record)) is not None:
                        yield record_message
                self._at = batch.position
                if (resource := await self._resource_changed()) is not None:
                    yield resource
                if batch.more:
                    continue
                over = self._over()
                if over and settling.done(time.monotonic(), fresh=bool(batch.records)):
                    yield self._end()
                    return
                await self._wait(wake, END_SETTLE_S / 4 if over else None)
                if time.monotonic() - beat_at >= self._services.settings.stream_heartbeat_s:
                    beat_at = time.monotonic()
                    yield HEARTBEAT

    async def _wait(self, wake: asyncio.Event, timeout_s: float | None) -> None:
        try:
            async with asyncio.timeout(timeout_s or self._services.settings.stream_resource_s):
                await wake.wait()
        except TimeoutError:
            pass

    def _changes(self) -> list[Message]:
        job = self._services.state().jobs.get(self._job.job_id)
        if job is None:
            return []
        self._job = job
        events, complete = self._services.events.since(job.job_id, self._position, job.submit_index)
        if not complete and job.change_index >= self._position.index:
            return self._filtered(self._state_now())
        messages = []
        for event, position in events:
            self._position = position
            messages += self._event(event)
        present = (job.status.value, job.reason, job.generation_number)
        if self._last_sent_state is not None and self._last_sent_state != present:
            messages += self._filtered(self._state_now())
        return messages

    def _event(self, event: Event) -> list[Message]:
        common: dict[str, Any] = {"index": event.index, "at": timestamp(event.at)}
        data = event.data
        if event.type == MessageType.STATE:
            reported = (str(data["status"]), str(data["reason"]), int(data["generation"]))
            self._last_sent_state = reported
            status, reason, generation = reported
            state = StateMessage(
                status=status,
                outcome=self._job.outcome if status == self._job.status else None,
                reason=reason,
                generation=generation,
                cursor=self._cursor(),
                **common,
            )
            return self._filtered(_encoded(MessageType.STATE, state, state.cursor))
        if event.type.startswith(MessageType.CHECKPOINT):
            checkpoint = CheckpointMessage(
                event=event.type.removeprefix("checkpoint_").replace("checkpoint", "committed"),
                step=int(data.get("step", 0)),
                reason=str(data.get("reason", "")),
                cursor=self._cursor(),
                **common,
            )
            return self._filtered(_encoded(MessageType.CHECKPOINT, checkpoint, checkpoint.cursor))
        return []

    def _state_now(self) -> Message:
        """Return a message with the job's current state, and skip all events up to the applied index."""
        state = self._services.state()
        job = state.jobs.get(self._job.job_id, self._job)
        self._position = Position(state.index + 1)
        self._last_sent_state = (job.status.value, job.reason, job.generation_number)
        message = StateMessage(
            status=job.status.value,
            outcome=job.outcome,
            reason=job.reason,
            generation=job.generation_number,
            index=state.index,
            at=timestamp(job.finished_at or job.changed_at),
            cursor=self._cursor(),
        )
        return _encoded(MessageType.STATE, message, message.cursor)

    def _record(self, record: MetricPoint | LogLine) -> Message | None:
        if isinstance(record, LogLine):
            if MessageType.LOG not in self._types or self._rank not in (None, record.rank):
                return None
            log = LogMessage(
                rank=record.rank,
                generation=record.generation,
                line=record.line,
                at=timestamp(record.at),
                cursor=self._cursor(),
            )
            return _encoded(MessageType.LOG, log, log.cursor)
        if MessageType.METRIC not in self._types:
            return None
        metric = MetricMessage(
            step=record.step,
            epoch=record.epoch,
            generation=record.generation,
            rank=record.rank,
            at=timestamp(record.at),
            cursor=self._cursor(),
            not_finite=not_finite(record.values) or UNSET,
        )
        # If a user's metric has the name of a message field, the field wins.
        return _encoded(MessageType.METRIC, metric, metric.cursor, record.values)

    async def _resource_changed(self) -> Message | None:
        now = time.monotonic()
        if MessageType.RESOURCE not in self._types or now < self._resource_due:
            return None
        self._resource_due = now + self._services.settings.stream_resource_s
        newest = await self._history.newest(self._job.job_id)
        self._services.keep_reports()
        state, observed = self._services.state(), self._services.observed()
        facts, waiting = facts_of(observed), self._services.waiting
        view = job_view(self._job, facts, newest, time.time(), waiting, state.level)
        cluster = resources_view(state, observed)
        message = ResourceMessage(
            workers=view.workers,
            slots_total=cluster.slots.total,
            slots_free=cluster.slots.free,
            nodes={name: node.status.value for name, node in sorted(state.nodes.items())},
            step=view.step,
            total_steps=view.total_steps,
            epoch=view.epoch,
            eta_s=view.eta_s,
            reason=view.reason,
            protection=view.protection,
        )
        if message == self._resource:
            return None
        self._resource = message
        return _encoded(MessageType.RESOURCE, message)

    def _over(self) -> bool:
        return self._job.terminal or self._job.job_id not in self._services.state().jobs

    def _end(self) -> Message:
        removed = self._services.state().known_job(self._job.job_id) is None
        end = EndMessage(
            status=self._job.status.value,
            outcome=self._job.outcome,
            reason="the job was removed" if removed else self._job.reason,
            cursor=self._cursor(),
        )
        return _encoded("end", end, end.cursor)

    def _cursor(self) -> str:
        return Cursor(self._job.job_id, self._position, self._at).encode()

    def _filtered(self, message: Message) -> list[Message]:
        return [message] if message.type in self._types else []


async def _catch_up(services: Services, position: Position) -> None:
    """Wait for this node to reach a cursor from another node, or raise Unavailable after ``CATCH_UP_S``."""
    deadline = time.monotonic() + CATCH_UP_S
    while position.index > services.state().index + 1:
        if time.monotonic() >= deadline:
            raise Unavailable(
                f"This node has applied the log up to {services.state().index} and the cursor is "
                "ahead of it; try again shortly or at another node."
            )
        await asyncio.sleep(CATCH_UP_POLL_S)


def _encoded(
    type_: str, message: Struct, cursor: str = "", values: Mapping[str, float] | None = None
) -> Message:
    if values is None:
        return Message(type_, msgspec.json.encode(message), cursor)
    return Message(type_, msgspec.json.encode({**values, **msgspec.to_builtins(message)}), cursor)
