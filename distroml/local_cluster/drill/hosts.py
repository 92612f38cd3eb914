"""Where a drill's runs take place: under ``distroml-run``, or on a local cluster if a node is to be lost."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from distroml.cli import scratch
from distroml.cli.durations import parse_duration
from distroml.cli.report.summary import is_finding
from distroml.cli.report.verdicts import verdict_of
from distroml.client import AsyncClient
from distroml.client.calls.jobs import TERMINAL_NAMES
from distroml.client.code.package import Package
from distroml.client.submission import Submission
from distroml.common.decoders import decode_json
from distroml.errors import ConfigError, Conflict, DistroMLError, InvalidRequest
from distroml.local_cluster import LocalCluster
from distroml.local_cluster.drill.plan import Plan, Request, arguments_of
from distroml.spec.gpus import VISIBLE_GPUS
from distroml.spec.scripts import variables_of

if TYPE_CHECKING:
    from distroml.client import types

LOOPBACK: Final = "127.0.0.1"
POLL_S: Final = 0.05
CALL_TIMEOUT_S: Final = 2.0
"""The limit of a call to a launcher's node, which may have ended meanwhile."""
LAST_LINES_S: Final = 10.0
REMOVAL_S: Final = 8.0
"""Maximum wait for the supervisor of a killed launcher to end its ranks and remove its directory."""
MAX_LOG_LINES: Final = 10_000
MAX_RESTARTS: Final = 3
"""The restart limit of a cluster's job, which covers the kill and an abandoned in-place recovery."""
USAGE_EXIT: Final = 2
_NOT_FOR_LAUNCHER: Final = ("PET_", "SLURM_STEP_ID")
"""The variables that would give ``distroml-run`` more options, or other hosts."""


@dataclass(frozen=True, kw_only=True)
class Status:
    """What is known of a run at one moment."""

    job: types.JobView | None = None
    failures: tuple[str, ...] = ()
    """The reason of each failure so far."""
    warnings: tuple[str, ...] = ()
    """The summary of each sign that the ranks do not train as the script means them to."""
    has_ended: bool = False
    error: str = ""
    """Why it has ended without success."""


class Job(Protocol):
    """One run of the program."""

    async def status(self) -> Status: ...

    def lose_node(self, node: str) -> None: ...


class Host(Protocol):
    """Starts the runs of one drill, each in a fresh copy of the user's folder."""

    copy: Path | None
    """The folder of that copy, unless a node chooses it."""
    patience_s: float
    """How long the ranks may wait for the drill before that counts as a hang."""

    def run(self, submission: Submission, log: Path) -> AbstractAsyncContextManager[Job]:
        """Run a job within the block. Afterwards, its output is in ``log``."""


@contextlib.asynccontextmanager
async def opened(
    request: Request, plan: Plan, submission: Submission, folder: Path
) -> AsyncIterator[Host]:
    """Prepare the host for a drill in the scratch ``folder``, whose removal ends all its processes."""
    environ = {**os.environ, scratch.MARK: str(folder)}
    if not request.lose_node:
        yield _Launcher(request, plan, submission.package or Package(), folder, environ)
        return
    assert plan.gpus is not None
    # Other users of this host can reach loopback too.
    cluster = LocalCluster(
        folder, nodes=len(plan.gpus), slots=plan.slots, environ=environ, auth=True
    )
    for node, gpus in zip(cluster.nodes.values(), plan.gpus, strict=True):
        node.own_environ[VISIBLE_GPUS] = ",".join(gpus)
        node.log_path = folder / f"node-{node.name}.log"
        node.start(cluster.environ)
    await cluster.wait_ready()
    async with cluster.client(timeout_s=request.request_timeout_s) as client:
        yield _Cluster(cluster, client, request.time_limit_s)


async def _status(client: AsyncClient, job_id: str) -> Status:
    """Return the status of a job.

    Raises:
        ConfigError: a node cannot start workers. The resulting wait would be blamed on the user's program.
    """
    job = await client.job(job_id)
    if not job["step"] and (job["incidents"] or job["status"] != "RUNNING"):
        for node in (await client.nodes())["nodes"]:
            if unfit := node.get("unfit"):
                raise ConfigError(
                    f"The drill cannot start workers on this machine: {unfit}. --logs keeps the details."
                )
    incidents = (await client.incidents(job_id))["incidents"] if job["incidents"] else []
    has_ended = job["status"] in TERMINAL_NAMES
    return Status(
        job=job,
        failures=tuple(
            incident["reason"] for incident in incidents if incident.get("ends_generation", True)
        ),
        warnings=tuple(
            verdict_of(incident)["summary"] for incident in incidents if is_finding(incident)
        ),
        has_ended=has_ended,
        error=job["reason"] if has_ended and job["status"] != "COMPLETED" else "",
    )


class _Launcher:
    """Runs the user's command of ``distroml-run``, whose own folders are in the drill's."""

    def __init__(
        self,
        request: Request,
        plan: Plan,
        package: Package,
        folder: Path,
        environ: Mapping[str, str],
    ) -> None:
        self._timeout_s, self._folder = request.request_timeout_s, folder
        self.copy: Path | None = folder / "run" / (package.root.name or "code")
        _unpack(package, folder / "code")  # at once, since the user may go on editing
        own = {name: str(folder / "run" / f".{name}") for name in ("state-dir", "log-dir")}
        self._options = {name: own.get(name, value) for name, value in plan.options.items()}
        limit = plan.options.get("hang-limit")
        self.patience_s = (
            parse_duration(limit, "--hang-limit") / 2 if limit else request.time_limit_s
        )
        self._environ = {
            name: value for name, value in environ.items() if not name.startswith(_NOT_FOR_LAUNCHER)
        }
        path = os.path.dirname(sys.executable), environ.get("PATH", os.defpath)
        self._environ["PATH"] = os.pathsep.join(path)
        if plan.gpus is not None:
            self._environ[VISIBLE_GPUS] = ",".join(plan.gpus[0])

    @contextlib.asynccontextmanager
    async def run(self, submission: Submission, log: Path) -> AsyncIterator[Job]:
        async with contextlib.aclosing(self._start(submission, log)) as job:
            yield job

    def _start(self, submission: Submission, log: Path) -> _LaunchedJob:
        assert self.copy is not None
        shutil.rmtree(self.copy.parent, ignore_errors=True)
        shutil.copytree(self._folder / "code", self.copy, symlinks=True)
        for path, data in submission.package.generated.items() if submission.package else ():
            (self.copy / path).write_bytes(data)
        with socket.create_server((LOOPBACK, 0)) as free:
            port = free.getsockname()[1]
        error_file = self.copy.with_name(".error")
        variables = {"PWD": str(self.copy), "TORCHELASTIC_ERROR_FILE": str(error_file)}
        variables |= variables_of(submission.document.get("env", {}))
        options = self._options | {"dashboard-port": str(port)}
        arguments = arguments_of(submission.document, options, sys.executable)
        with log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "distroml.launcher", *arguments],
                cwd=self.copy,
                env=self._environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        return _LaunchedJob(process, f"http://{LOOPBACK}:{port}", self._timeout_s, log, error_file)


class _LaunchedJob:
    """A process of ``distroml-run``, and the job on its private node."""

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        url: str,
        timeout_s: float,
        log: Path,
        error_file: Path,
    ) -> None:
        self._process, self._url, self._timeout_s = process, url, timeout_s
        self._log, self._error_file = log, error_file
        self._private: Path | None = None
        self._client: AsyncClient | None = None
        self._job_id = ""

    async def status(self) -> Status:
        """Return the run's status. Raises ``InvalidRequest`` if the launcher has refused the command."""
        if (code := self._process.poll()) is not None:
            return Status(has_ended=True, error=self._error(code) if code else "")
        self._private = self._private or self._find_private()
        try:
            self._client = self._client or self._connect()
            if self._client is not None and not self._job_id:
                jobs = (await self._client.jobs())["jobs"]
                self._job_id = jobs[0]["job_id"] if jobs else ""
            if self._client is not None and self._job_id:
                # The launcher's exit ends the run, since its last lines come before that.
                return replace(await _status(self._client, self._job_id), has_ended=False)
        except ConfigError:
            raise
        except (DistroMLError, OSError):  # the node is starting or ending
            pass
        return Status()

    def lose_node(self, node: str) -> None:
        raise AssertionError("distroml-run on one host has no node to spare")

    async def aclose(self) -> None:
        self._kill()
        if self._client is not None:
            await self._client.close()

    def _kill(self) -> None:
        """Keep the node's logs, kill the launcher, and wait until its supervisor has cleaned up."""
        private = self._private or self._find_private()
        for file in (private / "node.log", *private.glob("node/*.log")) if private else ():
            with contextlib.suppress(OSError):
                shutil.copy(file, self._log.with_name(f"{self._log.stem}-{file.name}"))
        self._process.kill()
        self._process.wait()
        deadline_s = time.monotonic() + REMOVAL_S
        while private and private.exists() and time.monotonic() < deadline_s:
            time.sleep(POLL_S)

    def _connect(self) -> AsyncClient | None:
        token = self._private and (self._private / "token").read_text().strip()
        timeout_s = min(self._timeout_s, CALL_TIMEOUT_S)
        return AsyncClient(self._url, token=str(token), timeout_s=timeout_s) if token else None

    def _find_private(self) -> Path | None:
        """Return the launcher's private directory, which it holds open."""
        with contextlib.suppress(OSError):
            for log in Path(f"/proc/{self._process.pid}/fd").glob("*/node.log"):
                return log.parent.readlink()
        return None

    def _error(self, code: int) -> str:
        with contextlib.suppress(OSError):
            error = decode_json(self._error_file.read_bytes(), type=dict[str, Any])
            return str(error["message"]["message"])
        last = self._log.read_text(errors="replace").strip().rpartition("\n")[2]
        if code == USAGE_EXIT:
            raise InvalidRequest(last)
        return last or f"distroml-run ended with code {code}"


def _unpack(package: Package, root: Path) -> None:
    root.mkdir()
    for entry in package.tree.entries:
        path = root / entry.path
        (path if entry.is_directory else path.parent).mkdir(parents=True, exist_ok=True)
        if entry.link:
            path.symlink_to(entry.link)
        elif entry.blob:
            with path.open("wb") as file:
                file.writelines(package.contents(entry))
            path.chmod(0o755 if entry.executable else 0o644)


@dataclass
class _Cluster:
    """Submits the runs to local nodes, which replicate a job's files."""

    cluster: LocalCluster
    client: AsyncClient
    patience_s: float
    copy: Path | None = None
    _job_id: str = ""

    @contextlib.asynccontextmanager
    async def run(self, submission: Submission, log: Path) -> AsyncIterator[Job]:
        # Ranks that wait for the kill must not trigger hang detection.
        limits = {"max_restarts": MAX_RESTARTS, "hang_limit_s": 2 * self.patience_s}
        job = await replace(submission, document=limits | submission.document).send(self.client)
        self._job_id = job["job_id"]
        yield self
        with contextlib.suppress(Conflict):  # it has ended by itself
            await self.client.cancel(self._job_id)
        # The job's stream ends once its last lines have arrived.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_LINES_S):
                async for _ in self.client.stream(self._job_id, "now", types=("state",)):
                    pass
        lines = (await self.client.logs(self._job_id, tail=MAX_LOG_LINES))["lines"]
        text = "".join(f"[{entry['rank']}] {entry['line']}\n" for entry in lines)
        await asyncio.to_thread(log.write_text, text, encoding="utf-8")

    async def status(self) -> Status:
        return await _status(self.client, self._job_id)

    def lose_node(self, node: str) -> None:
        self.cluster.nodes[node].power_off()
