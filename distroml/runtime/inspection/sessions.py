"""Manages this node's ``distroml exec`` commands until their client or worker is gone.

The worker starts each command, so it inherits the job's user, sandbox and limits. The worker then connects to this
module's socket and presents a one-time ticket.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from distroml.common.decoders import decode_json
from distroml.common.tasks import cancel_all
from distroml.errors import UNDECODABLE, Conflict, NotFound, Unavailable
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.control.messages import Exec, ExecReply
from distroml.runtime.control.sockets import exec_path
from distroml.runtime.inspection.session import Session
from distroml.runtime.inspection.wire import LEASE_S, ExecName, StartExec

START_S = 3.5
"""How long a worker may take to start a command."""
POLL_S = 0.2
MAX_PER_WORKER = 16
MAX_REPLY_BYTES = 8192


@dataclass
class _Entry:
    worker: LocalWorker
    started: asyncio.Future[Session | str]
    """A future for the session, or for the reason why it could not start."""
    asked_s: float = field(default_factory=time.monotonic)
    is_ended: bool = False


class Sessions:
    """The registry of ``distroml exec`` sessions on this node. Methods may raise ``DistroMLError``."""

    def __init__(
        self, node: str, workers: Callable[[], Iterable[LocalWorker]], control_path: Path
    ) -> None:
        self._node, self._workers, self._control_path = node, workers, control_path
        self._server: asyncio.Server | None = None
        self._entries: dict[ExecName, _Entry] = {}
        self._tickets: dict[str, _Entry] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        path = exec_path(self._control_path)
        path.unlink(missing_ok=True)
        self._server = await asyncio.start_unix_server(
            self._accept_runner, path, limit=MAX_REPLY_BYTES
        )
        path.chmod(self._control_path.stat().st_mode)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            exec_path(self._control_path).unlink(missing_ok=True)
        await cancel_all(self._tasks)

    async def begin(self, asked: StartExec) -> None:
        """Start a command and wait until it runs. A repeated request does not start it again."""
        if asked.name not in self._entries:
            started = asyncio.get_running_loop().create_future()
            self._entries[asked.name] = _Entry(self._worker(asked), started)
            task = asyncio.create_task(self._supervise(asked), name="exec")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        outcome = await asyncio.shield(self._entries[asked.name].started)
        if isinstance(outcome, str):
            raise Conflict(f"Rank {asked.rank} on node '{self._node}' cannot run it: {outcome}.")

    def find(self, name: ExecName) -> Session:
        """Return a command's session and renew its lease. Raise NotFound if there is none."""
        entry = self._entries.get(name)
        is_there = entry is not None and entry.started.done() and not entry.is_ended
        if entry is None or not is_there or isinstance(session := entry.started.result(), str):
            raise NotFound(
                f"Node '{self._node}' has no such command of yours. A command is ended when its node restarts, and when its "
                f"client is silent for {LEASE_S:g} s; run it again.",
                field="exec_id",
            )
        entry.asked_s = time.monotonic()
        return session

    def end(self, name: ExecName) -> None:
        if name in self._entries:
            self._entries[name].is_ended = True

    def _worker(self, request: StartExec) -> LocalWorker:
        wanted = (request.name.job_id, request.generation, request.rank)
        for local in self._workers():
            fact = local.fact
            if (fact.job_id, fact.generation, fact.rank) == wanted and local.link is not None:
                running = [
                    e for e in self._entries.values() if e.worker is local and not e.is_ended
                ]
                if len(running) >= MAX_PER_WORKER:
                    raise Conflict(
                        f"Rank {request.rank} runs {MAX_PER_WORKER} commands already; end one of them."
                    )
                return local
        raise Unavailable(f"Rank {request.rank} has no process on node '{self._node}' just now.")

    async def _supervise(self, request: StartExec) -> None:
        """Have the worker start a command, and supervise it until it is closed or its lease expires."""
        entry, ticket = self._entries[request.name], secrets.token_hex(16)
        worker = entry.worker
        self._tickets[ticket] = entry
        try:
            if worker.link is not None:
                worker.link.send(Exec(ticket=ticket, command=request.command))
            await asyncio.wait([entry.started], timeout=START_S)
            if self._tickets.pop(ticket, None):
                entry.started.set_result(
                    f"its worker did not respond within {START_S:g} s; 'distroml stacks' shows what it does"
                )
            session = entry.started.result()
            while isinstance(session, Session) and not entry.is_ended:
                if time.monotonic() - entry.asked_s >= LEASE_S:
                    break
                if not worker.killable or worker.killed_at_s is not None:
                    session.cut_short(
                        f"The command was ended with the worker of rank {request.rank}: the job has ended or is paused, or "
                        f"the rank has failed or moved. See 'distroml job {request.name.job_id}'."
                    )
                await asyncio.sleep(POLL_S)
        finally:
            self._tickets.pop(ticket, None)
            del self._entries[request.name]
            if not entry.started.done():
                entry.started.set_result("the node is stopping")
            elif isinstance(ended := entry.started.result(), Session):
                ended.close()

    async def _accept_runner(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Accept a runner's connection, and create the session for its ticket.

        If the ticket has expired, the connection is closed and the runner starts nothing.
        """
        with contextlib.closing(writer), contextlib.suppress(OSError, *UNDECODABLE):
            async with asyncio.timeout(START_S):
                reply = decode_json(await reader.readline(), type=ExecReply)
            if entry := self._tickets.pop(reply.ticket, None):
                problem = entry.worker.tail.mask.text(reply.problem)
                entry.started.set_result(problem or _session(writer, entry.worker))


def _session(writer: asyncio.StreamWriter, worker: LocalWorker) -> Session | str:
    try:
        with contextlib.ExitStack() as undo:
            descriptor = os.dup(writer.get_extra_info("socket").fileno())
            runner = undo.enter_context(socket.socket(fileno=descriptor))
            runner.setblocking(False)
            session = Session(runner, worker.tail.mask)
            undo.pop_all()
    except OSError as error:
        return error.strerror or str(error)
    return session
