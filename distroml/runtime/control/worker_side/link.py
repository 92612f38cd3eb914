"""The worker's connection to its agent: one Unix socket, a reading thread and a writing thread.

The step loop never waits for the agent. Lifecycle frames (hello, phases, shards, the final message)
are queued and never dropped; metrics are gathered for up to 100 ms and, where the agent does not
read, the oldest are dropped and counted. A heartbeat (*pulse*) goes out while nothing else does,
with how long the step loop has been waiting for other ranks: that distinguishes a worker that hangs
from those that wait for it.

End of file means that the agent is gone. Training continues without it for a while, since an agent
that crashed comes back: the worker says hello again and resends what may have been lost in the
crash. If none comes, the process ends, since nobody is left to watch it.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from os import _exit  # the user's code may replace os._exit
from typing import NoReturn

from distroml.model.reports import Marks, WorkerPhase
from distroml.runtime.control.messages import (
    AGENT_GRACE_S,
    PULSE_S,
    AnomalyFound,
    Awaited,
    CheckpointHere,
    Failed,
    FilesDone,
    Finished,
    FrameReader,
    FromWorker,
    Hello,
    Join,
    MetricRecord,
    Parked,
    Progress,
    Released,
    Rendezvous,
    ShardAbandoned,
    ShardDurable,
    ToWorker,
    WorkerPlan,
    encode_frame,
)
from distroml.runtime.control.worker_side.barriers import WorkerBarriers
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.data_waits import DataWaits
from distroml.runtime.control.worker_side.error_text import printed
from distroml.runtime.control.worker_side.file_requests import Supply
from distroml.runtime.control.worker_side.final_message import leave
from distroml.runtime.control.worker_side.position import Position as Position
from distroml.runtime.control.worker_side.position import frames_of, progress_of

CONNECT_TIMEOUT_S = 10.0
FLUSH_TIMEOUT_S = 10.0
PROGRESS_INTERVAL_S = 0.1
POSITION_INTERVAL_S = 0.2
MAX_PENDING_METRICS = 4096
MAX_METRICS_PER_FRAME = 1024
MAX_BURST_FRAMES = 128
"""The queue length up to which excess metrics are framed immediately instead of dropped.

This allows a script to log a whole curve at once.
"""
MAX_REPEATED_METRICS = MAX_PENDING_METRICS
"""The number of recent metric records to resend, since a crashed agent may not have stored them.

Storing takes less than a second, but a restarted agent receives the whole backlog at once.
"""
MAX_LIFECYCLE_FRAMES = 4096
"""The number of queued, unsent frames at which the agent is considered dead."""
READ_BYTES = 65_536
AGENT_GONE_EXIT = 1
RECONNECT_S = 0.05
ACCEPTED_S = 1.0
"""How long a connection must stay open before the agent is considered to have accepted this worker."""
MAX_REMEMBERED = 64
_REMEMBERED = (Rendezvous, Parked, ShardDurable, ShardAbandoned, Failed, Finished)
_STARTING = (WorkerPhase.CONNECTING, WorkerPhase.RESTORING)


class ControlLink:
    """A worker's connection to its agent, which sends reports and reconnects after agent restarts.

    Args:
        path: the agent's Unix socket.
        on_message: called in the reading thread with each message from the agent.
        waiting_s: returns the time spent in the current collective, or 0 outside of one.
        hello: returns the first message of each connection. None, for tests, disables reconnecting.
        on_agent_gone: called with the reason, from any thread, and must not return. It is also
            called if the connection becomes unusable, since the worker would appear to hang.

    Raises:
        OSError: the agent cannot be reached within ``CONNECT_TIMEOUT_S``.
    """

    def __init__(
        self,
        path: str,
        on_message: Callable[[ToWorker], None],
        waiting_s: Callable[[], float] = lambda: 0.0,
        on_agent_gone: Callable[[str], NoReturn] | None = None,
        *,
        hello: Callable[[], Hello] | None = None,
        grace_s: float = AGENT_GRACE_S,
    ) -> None:
        self._path = path
        self._on_message, self._waiting_s = on_message, waiting_s
        self._on_agent_gone = on_agent_gone or end_process
        self._hello, self._grace_s = hello, grace_s
        self._socket = self._connect()
        self._connected, self._is_closed = True, False
        self.meetings = WorkerBarriers(self.send)
        """Barriers with the other ranks, by way of the agents."""
        self.supply = Supply(self.send)
        """The client for asking the agent to fetch or store files."""
        self.data_waits = DataWaits()
        """The tracker of dataset waits, which are reported so that they do not count as hangs."""
        self._wake = threading.Condition(threading.RLock())
        self._lifecycle: deque[FromWorker] = deque()
        self._metrics: deque[MetricRecord] = deque(maxlen=MAX_PENDING_METRICS)
        self._sent: deque[MetricRecord] = deque(maxlen=MAX_REPEATED_METRICS)
        """The current generation's most recently sent metrics, to resend to a restarted agent."""
        self._deferred_metrics: Sequence[MetricRecord] = ()
        """Metrics of earlier generations, deferred until startup is over. See ``retell``."""
        self._position: Position | None = None
        """Progress of the step loop that is not yet queued."""
        self._last: Position | None = None
        """The last reported position, which heartbeats repeat."""
        self._marks: Marks | None = None
        self._remembered: deque[FromWorker] = deque(maxlen=MAX_REMEMBERED)
        """The current generation's lifecycle messages, to resend to a restarted agent."""
        self._anomalies: deque[FromWorker] = deque(maxlen=MAX_REMEMBERED)
        """The anomalies of any generation to resend, stored separately so they cannot evict shard reports."""
        self._writing = False
        self._progress_sent_s = float("-inf")
        self._lost_s = time.monotonic()
        self.dropped_metrics = 0
        if hello is not None:
            self._lifecycle.append(hello())
        works = {"write": self._write, "read": self._read, "waits": self.data_waits.listen}
        for name, work in works.items():
            threading.Thread(
                target=self._run_thread, args=(work,), name=f"control-{name}", daemon=True
            ).start()

    # --- the step loop's side ----------------------------------------------------------------------------------

    def send(self, message: FromWorker) -> None:
        """Queue a lifecycle frame behind everything queued so far."""
        with self._wake:
            if len(self._lifecycle) >= MAX_LIFECYCLE_FRAMES:
                self._on_agent_gone(f"the agent left {MAX_LIFECYCLE_FRAMES} frames unread")
            if not isinstance(message, Progress):
                self._flush_deferred_metrics()
            self._gather_progress()
            self._lifecycle.append(message)
            if isinstance(message, _REMEMBERED):
                self._remembered.append(message)
            elif isinstance(message, AnomalyFound):
                self._anomalies.append(message)
            self._wake.notify()

    def progress(self, position: Position, records: Sequence[MetricRecord] = ()) -> None:
        """Record the worker's position and metrics for the next progress frame.

        This is cheap enough for the step loop: it takes a lock and appends to a queue.
        """
        with self._wake:
            records, self._deferred_metrics = (*self._deferred_metrics, *records), ()
            is_sooner = self._position is None or (bool(records) and not self._metrics)
            self._position = position
            for record in records:
                if (
                    len(self._metrics) == MAX_PENDING_METRICS
                    and len(self._lifecycle) < MAX_BURST_FRAMES
                ):
                    self._gather_progress()
                    self._position, is_sooner = position, True
                self.dropped_metrics += len(self._metrics) == MAX_PENDING_METRICS
                self._metrics.append(record)
            if is_sooner:
                self._wake.notify()

    def start_advanced(self) -> None:
        """Report a sign of life if the worker is connecting, restoring or finishing."""
        with self._wake:
            last = self._position or self._last
            if last is not None and last.phase in (*_STARTING, WorkerPhase.FINISHING):
                self._position = last._replace(signs_of_life=last.signs_of_life + 1)
                if last is self._last:
                    self._wake.notify()

    def retell(self, records: Sequence[MetricRecord]) -> None:
        """Queue metrics of earlier generations, to be sent once this generation's startup is over.

        They precede the first progress report, or any other message that ends the startup. Sending them immediately
        would make all nodes store and stream thousands of records while the ranks need the CPU for their first step.
        """
        with self._wake:
            self._deferred_metrics = records

    def phase(self, position: Position, marks: Marks | None = None) -> None:
        """Report a phase change immediately, with the timestamps of the recovery stages in ``marks``."""
        with self._wake:
            if position.phase is not WorkerPhase.TRAINING:
                self._flush_deferred_metrics()
            self._gather_progress()  # or the stale position would overwrite the new phase
            if self._last is None or self._last.generation != position.generation:
                self._remembered.clear()
                self._sent.clear()
            elif position.phase in _STARTING and self._last.phase in _STARTING:
                # Carry the count over, or a slow startup that is making progress would time out in its next phase.
                position = position._replace(signs_of_life=self._last.signs_of_life)
            self._last, self._marks = position, marks
            self.send(progress_of(position, marks=marks))

    def leave_behind(self, heir: socket.socket, message: Failed | Finished) -> None:
        """Have the forkserver send ``message`` to the agent after this process exits, in case it crashes first.

        ``heir`` is the socket to the forkserver. See ``final_message``.
        """
        with self._wake:
            leave(heir, encode_frame(message), self._socket)

    def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> bool:
        """Wait until all queued messages are written to the socket. Return False on timeout."""
        with self._wake:
            self._gather_progress()
            self._wake.notify()
            return self._wake.wait_for(
                lambda: not self._lifecycle and not self._writing, timeout=timeout_s
            )

    def close(self) -> None:
        """Flush and disconnect permanently, so that another process can take over this worker."""
        self.flush()
        with self._wake, contextlib.suppress(OSError):
            self._is_closed = True
            self._socket.shutdown(socket.SHUT_RDWR)

    # --- threads -----------------------------------------------------------------------------------------------

    def _flush_deferred_metrics(self) -> None:
        """Queue the metrics that ``retell`` deferred. The lock must be held."""
        if self._deferred_metrics and self._last is not None:
            self.progress(self._last)

    def _gather_progress(self) -> None:
        """Turn the pending position and metrics into frames; the lock is held."""
        if self._position is None:
            return
        self._last, self._position = self._position, None
        records = list(self._metrics)
        self._metrics.clear()
        for begin in range(0, max(1, len(records)), MAX_METRICS_PER_FRAME):
            part = tuple(records[begin : begin + MAX_METRICS_PER_FRAME])
            self._lifecycle.append(self._with_waits(self._last, part))

    def _pulse(self) -> None:
        """Queue a heartbeat that repeats the last position. The lock must be held."""
        if self._last is not None:
            self._lifecycle.append(self._with_waits(self._last))

    def _with_waits(self, position: Position, metrics: tuple[MetricRecord, ...] = ()) -> Progress:
        data_wait = self.data_waits.present()
        return progress_of(
            position, metrics=metrics, waiting_s=self._waiting_s(), data_wait=data_wait
        )

    def _run_thread(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            say(printed(error))
            self._on_agent_gone(
                f"its connection to the agent failed ({type(error).__name__}: {error})"
            )

    def _write(self) -> None:
        while True:
            messages = self._next_messages()
            data = b"".join(frames_of(message) for message in messages)
            try:
                self._socket.sendall(data)
                settle = self._note_sent
            except OSError:
                settle = self._requeue_unsent
            with self._wake:
                settle(messages)
                self._writing = False
                self._wake.notify_all()

    def _next_messages(self) -> list[FromWorker]:
        """Block until lifecycle frames, a progress report or a heartbeat are due, and return them."""
        pulse_s = time.monotonic() + PULSE_S
        with self._wake:
            while not self._lifecycle or not self._connected:
                now_s = time.monotonic()
                due_s = self._progress_due_s() if self._position is not None else pulse_s
                if not self._connected:
                    self._wake.wait()
                elif self._position is not None and now_s >= due_s:
                    self._gather_progress()
                    self._progress_sent_s = now_s
                elif now_s >= pulse_s:
                    self._pulse()
                    pulse_s = now_s + PULSE_S
                else:
                    self._wake.wait(min(due_s, pulse_s) - now_s)
            messages = list(self._lifecycle)
            self._lifecycle.clear()
            self._writing = True
            return messages

    def _progress_due_s(self) -> float:
        """Return the monotonic time at which the next progress frame is due.

        Metrics are sent sooner because users may follow them live. A position only feeds the agent's next report.
        """
        interval_s = PROGRESS_INTERVAL_S if self._metrics else POSITION_INTERVAL_S
        return self._progress_sent_s + interval_s

    def _note_sent(self, messages: list[FromWorker]) -> None:
        """Remember the current generation's sent metrics for resending. The lock must be held."""
        present = self._last.generation if self._last is not None else 0
        for message in messages:
            if isinstance(message, Progress) and message.generation == present:
                self._sent.extend(message.metrics)

    def _requeue_unsent(self, messages: list[FromWorker]) -> None:
        """Requeue messages after a failed send, and make the reading thread reconnect.

        The lock must be held.
        """
        self._connected = False
        self._lifecycle.extendleft(reversed([m for m in messages if not isinstance(m, Hello)]))
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # wakes the reading thread

    def _read(self) -> None:
        while not self._is_closed:
            reason = self._read_to_the_end()
            with self._wake:
                self._connected = False
            if not self._is_closed:
                self._reconnect(reason)

    def _read_to_the_end(self) -> str:
        """Dispatch the agent's messages until the connection closes, and return the reason."""
        frames: FrameReader[ToWorker] = FrameReader(ToWorker)
        while True:
            try:
                data = self._socket.recv(READ_BYTES)
            except OSError as error:
                return f"the agent cannot be read from ({error})"
            if not data:
                return "the agent closed the control socket"
            for message in frames.feed(data):
                if isinstance(message, Released | Awaited):
                    self.meetings.take(message)
                elif isinstance(message, CheckpointHere | FilesDone):
                    self.supply.take(message)
                else:
                    self._on_message(message)

    # --- reconnecting to a restarted agent ---

    def _connect(self) -> socket.socket:
        agent = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            agent.settimeout(CONNECT_TIMEOUT_S)
            agent.connect(self._path)
            agent.settimeout(None)
        except OSError:
            agent.close()
            raise
        self._connected_s = time.monotonic()
        return agent

    def _reconnect(self, reason: str) -> None:
        """Reconnect to a restarted agent, or call ``on_agent_gone`` once the grace period is over."""
        if time.monotonic() - self._connected_s >= ACCEPTED_S:
            self._lost_s = time.monotonic()
        while self._hello is not None and time.monotonic() - self._lost_s < self._grace_s:
            time.sleep(RECONNECT_S)
            try:
                agent = self._connect()
            except OSError:
                continue
            with self._wake:
                with contextlib.suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)
                # Wait until the current write is sent or requeued, so that the greeting ends up first in the queue.
                self._wake.wait_for(lambda: not self._writing)
                if self._is_closed:
                    agent.close()
                    return
                self._socket.close()
                self._socket = agent
                self._lifecycle.extendleft(reversed(self._greeting(self._hello())))
                self._connected = True
                self._wake.notify_all()
            return
        self._on_agent_gone(reason)

    def _greeting(self, hello: Hello) -> list[FromWorker]:
        """Return the messages that bring a restarted agent up to date, starting with ``hello``."""
        greeting: list[FromWorker] = [hello]
        if self._last is not None:
            metrics = self._metrics_again()
            greeting.append(progress_of(self._last, metrics=metrics, marks=self._marks))
        waiting = set(map(id, self._lifecycle))
        remembered = (*self._anomalies, *self._remembered)
        greeting += [message for message in remembered if id(message) not in waiting]
        return greeting + self.meetings.standing() + self.supply.standing()

    def _metrics_again(self) -> tuple[MetricRecord, ...]:
        """Remove and return the metrics recently sent to the previous agent. Queued ones follow later."""
        metrics = tuple(self._sent)
        self._sent.clear()  # they are sent again
        return metrics


def hello_of(plan: WorkerPlan, join: Join | None, step: int) -> Hello:
    """Build the ``Hello`` message that identifies this process to an agent."""
    return Hello(
        run_id=plan.run_id,
        worker=plan.worker,
        pid=os.getpid(),
        generation=join.generation if join else 0,
        rank=join.rank if join else 0,
        step=step,
        secrets=tuple(plan.secrets.values()),
        gpu=plan.gpu,
        starter=plan.starter,
    )


def end_process(reason: str) -> NoReturn:
    """Log ``reason`` and exit immediately, so that no cleanup lets a worker outlive its agent."""
    say(f"worker ends: {reason}")
    _exit(AGENT_GONE_EXIT)
