"""The agent's client of the forkserver, which starts it, requests workers and receives their exits.

The forkserver (``runtime.worker.forkserver``) has already imported torch, so starting a worker costs one ``fork`` and
the agent never imports torch. If the forkserver dies, the kernel kills its workers, and the agent starts a new
forkserver after a pause. If the agent dies, the forkserver and workers keep running for a grace period, so that the
next agent can adopt them through the forkserver's socket.

If torch is missing or broken, the forkserver is started without it. It can then run only scripts and jobs that bring
their own torch.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from distroml.common.backoff import Backoff
from distroml.common.decoders import convert
from distroml.common.host import open_files
from distroml.common.host.memory import huge_pages
from distroml.common.tasks import cancel_all
from distroml.model.jobs.traces import TRACEPARENT
from distroml.model.levels import FIRST, NEWEST, as_of, beyond, oldest_encoding
from distroml.model.nodes.inventory import SCRIPTS_ONLY
from distroml.runtime.agent.processes.other_versions import end_other_versions
from distroml.runtime.agent.processes.torch_trials import await_usable_torch
from distroml.runtime.control.forkserver_messages import (
    Close,
    Exited,
    FromForkserver,
    Ready,
    Running,
    Spawn,
    Spawned,
    SpawnFailed,
    Unfit,
)
from distroml.runtime.control.framing import BadFrame, read_messages
from distroml.runtime.control.host_clock import clock_environment
from distroml.runtime.control.import_variables import read_at_import
from distroml.runtime.control.messages import AGENT_GRACE_S, WorkerPlan, encode_frame
from distroml.runtime.control.protocol import FILLED_IN
from distroml.runtime.coordinator.lifecycle.failure_cause import signal_name
from distroml.runtime.coordinator.scheduling.needs import needs_nodes_torch
from distroml.runtime.workspace.isolation.sandboxes import Sandboxes
from distroml.runtime.workspace.secrets import without_secrets
from distroml.spec import JobSpec
from distroml.spec.gpus import VISIBLE_GPUS
from distroml.spec.scripts import variables_of

RESTART = Backoff(first_s=0.2, limit_s=10.0)
READY_TIMEOUT_S = 120.0
"""How long a forkserver's imports may take before it counts as hung, for example on dead NFS."""
MAX_LOG_BYTES = 1024 * 1024
"""The size above which the forkserver's log is emptied when a new forkserver starts."""
STOP_TIMEOUT_S = 0.5
"""How long to wait before killing a forkserver, which ignores ``Close`` while it is importing."""
STOP_POLL_S = 0.02

ADOPT_TIMEOUT_S = AGENT_GRACE_S
"""How long to wait for a previous agent's busy forkserver; after that its workers have given up."""
ADOPT_PAUSE_S = 0.05
"""The pause before reconnecting to a forkserver that hung up without listing its workers."""
WORKER_LEVEL = 17
"""The newest feature level that added job spec fields for workers; later fields only concern nodes."""

_log = logging.getLogger(__name__)

WorkerId = tuple[str, int]
"""A (run id, worker number) pair, which uniquely identifies a worker process on its node."""

_DEFAULTS = {
    "OMP_NUM_THREADS": "1",
    "PYTHONHASHSEED": "0",  # otherwise set iteration order would differ between nodes
    "GLIBC_TUNABLES": huge_pages.MALLOC_TUNABLES,
}


def environment(inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the workers' environment: the node's, plus defaults and settings for reproducibility.

    The node's secrets are left out: each worker gets those of its job.
    """
    env = {**_DEFAULTS, **without_secrets(inherited)}
    if env["PYTHONHASHSEED"] in ("", "random"):  # as in many container images
        env["PYTHONHASHSEED"] = _DEFAULTS["PYTHONHASHSEED"]
    env[FILLED_IN] = ",".join(name for name in _DEFAULTS if env[name] != inherited.get(name))
    return env


class SpawnEvents(msgspec.Struct, frozen=True, kw_only=True):
    """Callbacks of a ``Spawner``; called in the event loop."""

    ready: Callable[[], None]
    running: Callable[[Running], None]
    """Callback for each worker of a previous agent; all these calls come before ``ready``."""
    spawned: Callable[[WorkerId, int], None]
    failed: Callable[[WorkerId, str], None]
    exited: Callable[[int, int], None]
    lost: Callable[[], None]
    """Callback for the exit of the forkserver and all its workers."""


class Spawner:
    """The manager of the forkserver process, which it starts or adopts, and restarts when it exits.

    Args:
        listen: Unix socket at which the forkserver waits for the next agent if this one dies.
        sandboxes: None where workers run as the node's user.
        scripts_only: never import the node's torch.
    """

    def __init__(
        self,
        log_path: Path,
        events: SpawnEvents,
        listen: Path,
        sandboxes: Sandboxes | None = None,
        *,
        scripts_only: bool = False,
    ) -> None:
        self._scripts_only = scripts_only
        self._without_torch = SCRIPTS_ONLY if scripts_only else ""
        """The reason for starting the next forkserver without torch; empty to import torch."""
        self._has_torch = True
        """Whether the current forkserver has imported torch."""
        self._trials: asyncio.Task[None] | None = None
        self._sandboxes = sandboxes
        self._isolation = sandboxes.settings.fingerprint if sandboxes else ""
        self._workers = 0
        """The number of running or requested workers."""
        self._log_path = log_path
        self._events = events
        self._listen = listen
        self._writer: asyncio.StreamWriter | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._pid: int | None = None
        self._level = FIRST
        """The newest feature level whose job specs the forkserver can parse."""
        self._import_error = ""
        """The import error that the forkserver reported, if any."""
        self._exit_code: int | None = None
        self._looked = asyncio.Event()
        self.task: asyncio.Task[None] | None = None
        """The task that keeps the forkserver running from ``start`` to ``stop``."""
        self.ready = False
        self.unfit = ""
        """Why the last forkserver never became ready; empty once one does."""
        self.unfit_for_adapters = self._without_torch
        """Why adapters cannot use the node's torch; empty if no problem is known."""
        self.torch_warning = ""
        """The warning about the installed torch from the last forkserver that became ready."""

    @property
    def pid(self) -> int | None:
        """Process id of the forkserver while one runs."""
        return self._process.pid if self._process else self._pid

    def start(self) -> None:
        """Start the forkserver in the background; ``events.ready`` fires when it accepts requests."""
        self.task = asyncio.create_task(self._keep_running(), name="forkserver")

    async def adopted(self) -> None:
        """Wait until a previous agent's workers have all been listed, or none can be adopted."""
        await self._looked.wait()

    def replace(self, why: str) -> None:
        """Kill the forkserver, logging ``why``, so that a new one is started."""
        if self.pid is not None:
            _log.error("the forkserver is replaced: %s", why)
            _kill(self.pid)

    async def stop(self) -> None:
        """Shut down the forkserver and all workers, and remove the socket used for adoption."""
        if self.task is not None:
            await cancel_all([task for task in (self.task, self._trials) if task is not None])
            self._listen.unlink(missing_ok=True)

    def ready_for(self, spec: JobSpec) -> bool:
        """Return whether the forkserver can spawn a worker with this spec now.

        A forkserver of an earlier version that could not run it is replaced, but only once it has no workers.
        """
        if self.unfit_for_adapters and needs_nodes_torch(spec):
            return False
        if not self.ready or self._level >= WORKER_LEVEL:
            return self.ready
        field = beyond(self._level, _up_to(WORKER_LEVEL, spec))
        if field and not self._workers:
            self.replace(f"an earlier version started it, which does not know {field}")
            self.ready = False
        return not field

    def spawn(self, plan: WorkerPlan) -> None:
        """Request one worker. The result arrives through the ``spawned``, ``failed`` or ``lost`` callback."""
        if self._writer is None or not self.ready:
            raise RuntimeError("the forkserver is not ready")
        env = {} if plan.spec.script else variables_of(plan.spec.env)
        if plan.visible_gpus is not None and not plan.spec.script:
            env[VISIBLE_GPUS] = ",".join(plan.visible_gpus)
        if plan.traceparent:  # a script inherits it from its worker
            env.setdefault(TRACEPARENT, plan.traceparent)
        imports_anew = plan.spec.has_own_stack or bool(read_at_import(plan, os.environ))
        needs_starter = not plan.spec.script and (imports_anew or not self._has_torch)
        if self._level < NEWEST:  # an earlier version started it, which knows fewer fields
            plan = msgspec.structs.replace(
                plan, spec=oldest_encoding(_up_to(self._level, plan.spec))
            )
        spawn = Spawn(plan=plan, env=env, needs_starter=needs_starter)
        if self._sandboxes is not None:
            spawn = _sealed(spawn, self._sandboxes.plan_path(plan.worker))
        self._writer.write(encode_frame(spawn))
        self._workers += 1

    async def _keep_running(self) -> None:
        pause_s = RESTART.first_s
        try:
            await end_other_versions(self._listen)
            await self._adopt()
        finally:
            self._looked.set()
        while True:
            was_ready, why = False, ""
            try:
                was_ready = await self._run_once()
            except (OSError, TimeoutError, BadFrame) as error:
                why = str(error) or f"its imports took longer than {READY_TIMEOUT_S:.0f} s"
            why = why or self._import_error or f"its forkserver {_end_of(self._exit_code)}"
            self._events.lost()
            if was_ready:
                _log.error("the forkserver ended; restarting it (%s)", self._log_path)
            elif not self._without_torch and (self._import_error or self.unfit):
                # An import has raised, or has crashed twice: a single death may have been a kill.
                self._without_torch = self.unfit_for_adapters = why
                continue
            else:
                self._give_up(why)
            if not self._scripts_only:
                self._without_torch = ""
            pause_s = RESTART.first_s if was_ready else RESTART.after(pause_s)
            await asyncio.sleep(pause_s)

    async def _admit_adapters_later(self) -> None:
        await await_usable_torch(self._environment())
        if self._workers:  # they must live on, so adapters get a second forkserver
            self.unfit_for_adapters = ""
            self._events.ready()
        else:
            self.ready = False
            self.replace("torch can be imported now")

    def _give_up(self, why: str) -> None:
        """Mark the node unable to start workers, logging each new reason once. Retries continue."""
        if why != self.unfit:
            _log.error("this node cannot start workers until that is fixed: %s", why)
            _log.error("%s has details; retrying every few seconds", self._log_path)
        self.unfit = why

    async def _adopt(self) -> None:
        """Connect to a previous agent's forkserver, if any, and use it until it exits."""
        has_connected, was_ready = False, False
        ends_s = time.monotonic() + ADOPT_TIMEOUT_S
        try:
            while not was_ready and (left_s := ends_s - time.monotonic()) > 0:
                if has_connected:
                    await asyncio.sleep(ADOPT_PAUSE_S)
                reader, self._writer = await asyncio.open_unix_connection(self._listen)
                has_connected = True
                try:
                    was_ready = await self._follow(reader, left_s)
                finally:
                    await self._end()
        except (OSError, TimeoutError, BadFrame) as error:
            if has_connected:
                _log.warning(
                    "the workers of an earlier agent are lost: %s", str(error) or "no response"
                )
        if has_connected:
            self._events.lost()

    async def _run_once(self) -> bool:
        """Launch one forkserver, use it until it exits, and return whether it ever became ready.

        Raises:
            OSError: the forkserver could not be started.
            BadFrame: the forkserver sent a malformed message.
            TimeoutError: the forkserver was not ready within ``READY_TIMEOUT_S``.
        """
        self._import_error, self._exit_code = "", None
        agent_end, forkserver_end = socket.socketpair()
        try:
            with forkserver_end:
                reader, self._writer = await asyncio.open_connection(sock=agent_end)
                self._process = await self._launch(forkserver_end)
            return await self._follow(reader, READY_TIMEOUT_S)
        finally:
            if self._writer is None:
                agent_end.close()
            await self._end()

    async def _follow(self, reader: asyncio.StreamReader, ready_timeout_s: float) -> bool:
        """Dispatch a forkserver's messages until it ends; returns whether it ever became ready."""
        was_ready = False
        async with asyncio.timeout(ready_timeout_s) as timeout:
            async for message in read_messages(reader, FromForkserver):
                if isinstance(message, Ready):
                    was_ready = True
                    timeout.reschedule(None)
                self._handle(message)
        return was_ready

    def _environment(self) -> dict[str, str]:
        inherited = (
            self._sandboxes.settings.passed_on(os.environ) if self._sandboxes else os.environ
        )
        return environment(inherited) | clock_environment()

    async def _launch(self, channel: socket.socket) -> asyncio.subprocess.Process:
        with self._log_path.open("ab") as log:
            if log.tell() > MAX_LOG_BYTES:
                log.truncate(0)
            return await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "distroml.runtime.worker.forkserver",
                "--fd",
                str(channel.fileno()),
                "--listen",
                str(self._listen),
                "--open-files",
                str(open_files.INHERITED),
                f"--isolation={self._isolation}",
                f"--without-torch={self._without_torch}",
                pass_fds=(channel.fileno(),),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=self._environment(),
            )

    def _handle(self, message: FromForkserver) -> None:
        match message:
            case Ready(pid=pid, isolation=isolation) if isolation != self._isolation:
                self._pid = pid
                self.replace("it was started with other isolation settings")
            case Ready(pid=pid, level=level, torch_warning=warning):
                if warning and warning != self.torch_warning:
                    _log.warning("some jobs may fail on this node: %s", warning)
                self._pid, self._level, self.torch_warning = pid, level, warning
                self.ready, self.unfit = True, ""
                self._note_torch(message.without_torch)
                self._looked.set()
                self._events.ready()
            case Unfit(reason=reason):
                self._import_error = reason
            case Running():
                self._workers += 1
                self._events.running(message)
            case Spawned(run_id=run_id, worker=worker, pid=pid):
                self._events.spawned((run_id, worker), pid)
            case SpawnFailed(run_id=run_id, worker=worker, reason=reason):
                self._workers -= 1
                self._events.failed((run_id, worker), reason)
            case Exited(pid=pid, status=status):
                self._workers -= 1
                self._events.exited(pid, status)

    def _note_torch(self, problem: str) -> None:
        """Record why a ready forkserver has no torch; ``problem`` is empty if it has.

        A failed import is retried in the background, unless the node is configured to run only scripts.
        """
        self._has_torch = not problem
        if self._scripts_only:
            return
        self.unfit_for_adapters = problem
        if problem:
            _log.warning("this node runs only scripts, and jobs with their own torch: %s", problem)
            self._trials = asyncio.create_task(self._admit_adapters_later(), name="torch trials")

    async def _end(self) -> None:
        """Have the forkserver kill its workers and exit, and wait for it."""
        self.ready, self._workers = False, 0
        if self._trials is not None:
            self._trials.cancel()
        pid, process = self.pid, self._process
        self._process = self._pid = None
        if self._writer is not None:
            with contextlib.suppress(OSError):
                self._writer.write(encode_frame(Close()))
            self._writer.close()
            self._writer = None
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                if process is not None:
                    await process.wait()
                elif pid is not None:
                    while _lives(pid):  # noqa: ASYNC110 - no child of this process: nothing signals its exit
                        await asyncio.sleep(STOP_POLL_S)
        except TimeoutError:
            _kill(pid)
            if process is not None:
                await process.wait()
        self._exit_code = process.returncode if process is not None else None


def _up_to(level: int, spec: JobSpec) -> JobSpec:
    """Return the spec with all fields newer than ``level`` reset to their defaults."""
    return convert(msgspec.to_builtins(as_of(level, spec)), JobSpec)


def _sealed(spawn: Spawn, path: Path) -> Spawn:
    """Write a spawn request to ``path``, and return a reference to it without the spec and secrets."""
    path.write_bytes(msgspec.msgpack.encode(spawn))
    bare = msgspec.structs.replace(
        spawn.plan, spec=JobSpec(), secrets={}, join=None, traceparent=""
    )
    return Spawn(plan=bare, sealed=str(path))


def _end_of(exit_code: int | None) -> str:
    """Describe an exit code, for example as ``was killed by SIGILL``."""
    if exit_code is None or exit_code >= 0:
        return f"exited with code {exit_code}"
    return f"was killed by {signal_name(exit_code)}"


def _lives(pid: int) -> bool:
    """Return whether a process exists and can be signaled; it need not be our child."""
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def _kill(pid: int | None) -> None:
    if pid is not None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)
