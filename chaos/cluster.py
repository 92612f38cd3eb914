"""The cluster under test: real nodes, each with its own network namespace and small disk when run as root.

Nodes are ``distroml-node`` processes with failpoints (``chaos.under_test``). A node that exits is restarted, as by an
init system, unless a fault holds it down. All processes, namespaces, mounts and directories are removed when the
context exits or, if the harness was killed, at the start of the next run.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

import msgspec

from chaos import leftovers
from chaos.network import HARNESS, Network, missing_for_namespaces
from chaos.objects import NoObjects, ObjectStore, missing_for_objects, with_credentials
from chaos.pools.cloud import Cloud
from chaos.processes import MARK, NODE, Process, Role, environ_of, marked, own_mark, start_time
from chaos.records import HistoryWriter
from chaos.specs import FILE, OBJECTS
from chaos.storage import Disk
from chaos.under_test import edits, failpoints
from distroml.client.asynchronous import AsyncClient
from distroml.errors import DistroMLError
from distroml.security.credentials import new_key

if TYPE_CHECKING:
    from distroml.client import types

PEER_PORT, HTTP_PORT = 7101, 8101
NODE_DISK_MIB, STORE_DISK_MIB = 192, 1024
SLOTS = 3
NODE_MODULE = "chaos.under_test.node"
READY_TIMEOUT_S = 90.0
STOP_TIMEOUT_S = 45.0
POLL_S = 0.05
KEEP_POLL_S = 0.1
RESTART_PAUSE_S = 1.0
"""The delay before a node that exited is restarted."""
ASK_TIMEOUT_S = 1.5

_log = logging.getLogger(__name__)


class CannotStart(Exception):
    """The cluster under test failed to start. The message includes the node's log or reason."""


class ChaosNode:
    """A node under test, with its address, files and agent process."""

    def __init__(self, name: str, disk: Disk, url: str, command: list[str], log_path: Path) -> None:
        self.name = name
        self.url = url
        self.disk = disk
        self.data_dir = disk.path / "data"
        self.store_dir = self.data_dir / "store"
        """This node's part of the ``local`` store."""
        self.failpoints_path = log_path.with_suffix(".failpoints.json")
        self.log_path = log_path
        self.starts = 0
        self.is_to_forget = False
        """Whether a fault is about to delete or roll back the node's Raft log."""
        self.environ: dict[str, str] = {}
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._holders: set[int] = set()
        self._failures: dict[int, failpoints.Failpoints] = {}
        self._ended_s: float | None = None

    @property
    def running(self) -> bool:
        """Whether the agent process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int | None:
        """The agent's pid, or None if it is not running."""
        return self._process.pid if self._process is not None and self.running else None

    @property
    def held(self) -> bool:
        """Whether a fault keeps the node down."""
        return bool(self._holders)

    def hold(self, fault: int) -> None:
        """Prevent automatic restarts of the node until this fault calls ``let_go``."""
        self._holders.add(fault)

    def let_go(self, fault: int) -> None:
        """Release this fault's hold on the node."""
        self._holders.discard(fault)

    def fail(self, fault: int, wanted: failpoints.Failpoints) -> None:
        """Enable a fault's failpoints on this node, in addition to those of other faults."""
        self._failures[fault] = wanted
        self._write_failpoints()

    def heal(self, fault: int) -> None:
        """Disable a fault's failpoints on this node."""
        if self._failures.pop(fault, None) is not None:
            self._write_failpoints()

    @property
    def errs(self) -> bool:
        """Whether an active fault makes the node miscalculate persistently."""
        harms = (harm for failure in self._failures.values() for harm in failure.harms)
        return any(not harm.once and harm.hurts is not failpoints.Hurts.SPEED for harm in harms)

    def _write_failpoints(self) -> None:
        failures = self._failures.values()
        merged = failpoints.Failpoints(
            syncs=tuple(sync for failure in failures for sync in failure.syncs),
            wall_offset_s=sum(failure.wall_offset_s for failure in failures),
            harms=tuple(harm for failure in failures for harm in failure.harms),
        )
        failpoints.write(self.failpoints_path, merged)

    def start(self) -> None:
        """Start the agent unless it is already running."""
        if self.running:
            return
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=self.environ,
                cwd=self.log_path.parent,
            )
        self.starts += 1
        self._ended_s = None

    def look_after(self, now_s: float) -> None:
        """Restart the agent if it has been down for ``RESTART_PAUSE_S`` and no fault holds it."""
        if self.running or self.held:
            self._ended_s = None
        elif self._ended_s is None:
            self._ended_s = now_s
        elif now_s - self._ended_s >= RESTART_PAUSE_S:
            _log.info("node %s ended (%s); it is started again", self.name, self._returncode)
            self.start()

    @property
    def _returncode(self) -> int | None:
        return self._process.poll() if self._process else None

    def processes(self, *roles: Role) -> list[Process]:
        """Return the node's running processes with these roles, or all of them if no role is given."""
        mark = self.environ[MARK]
        return [p for p in marked(mark) if p.node == self.name and (not roles or p.role in roles)]

    def agent(self) -> Process | None:
        """Return the agent process, or None if it is not running."""
        pid = self.pid
        started = start_time(pid) if pid is not None else None
        if pid is None or started is None:
            return None
        return Process(pid, started, self.environ[MARK], self.name, Role.AGENT)

    def power_off(self) -> list[Process]:
        """SIGKILL all processes of the node to simulate a power failure, and return them."""
        victims = self.processes()
        for victim in sorted(victims, key=lambda p: list(Role).index(p.role)):
            victim.kill()
        if self._process is not None:
            self._process.wait()
        return victims

    async def stop(self) -> None:
        """Resume any stopped processes, send the agent SIGTERM, and wait up to ``STOP_TIMEOUT_S`` for it to exit."""
        if self.running and self._process is not None:
            for process in self.processes():
                process.signal(signal.SIGCONT)
            self._process.send_signal(signal.SIGTERM)
            deadline_s = time.monotonic() + STOP_TIMEOUT_S
            while self.running and time.monotonic() < deadline_s:  # noqa: ASYNC110 - no exit event to await
                await asyncio.sleep(POLL_S)

    def log_tail(self, lines: int = 20) -> str:
        """Return the last lines of the node's log."""
        with contextlib.suppress(FileNotFoundError):
            return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-lines:])
        return "(no log)"


class Cluster:
    """An async context manager that starts a cluster under test and removes it afterwards.

    Args:
        folder: the run directory, for ``history.jsonl``, ``nodes/NAME.log`` and, during the run, the disks.
        slots: the number of workers that each node may run.
        mutant: source edits to apply to DistroML.
        namespaces: whether to use network namespaces if possible, instead of loopback addresses.
        objects: whether to start an object store if possible.
        pool: whether the voters get a provider of hosts.

    Raises (on entering):
        CannotStart: a node did not become ready.
        NetworkUnusable: namespaces could not be created, although their prerequisites are met.
        NoObjects: the object store failed to start, although its packages are installed.
    """

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int = 3,
        slots: int = SLOTS,
        mutant: Sequence[edits.Edit] = (),
        namespaces: bool = True,
        objects: bool = True,
        flags: Sequence[str] = (),
        racks: bool = False,
        pool: bool = False,
    ) -> None:
        folder = folder.absolute()  # nodes have other working directories
        self.folder = folder
        self.history = HistoryWriter(folder)
        self.nodes: dict[str, ChaosNode] = {}
        self.without = missing_for_namespaces() if namespaces else "they were switched off"
        """The reason why namespaces are unavailable, or an empty string."""
        self.without_objects = missing_for_objects() if objects else "no job of this run has one"
        """The reason why there is no object store, or an empty string."""
        self.objects: ObjectStore | None = None
        self.cloud: Cloud | None = None
        self._has_pool = pool
        self.lost_directories: set[str] = set()
        """Nodes that lost files of their data directory in this run; never more than a minority."""
        self.unproven_voters: set[str] = set()
        """Voters that lost all or part of their Raft log and have not yet been seen to regain their vote."""
        self.removed_voters: set[str] = set()
        """Nodes that may currently be learners. Together with the unproven voters they are at most a minority."""
        self._mark = own_mark()
        self._names = [chr(ord("a") + number) for number in range(nodes)]
        self._slots = slots
        self._mutant = tuple(mutant)
        self._flags = list(flags)
        self._racks = racks
        """Whether each node gets its own rack label, so that jobs can be spread across nodes."""
        self._began_s = time.monotonic()
        self._keeper: asyncio.Task[None] | None = None
        self.network = Network(self._mark, self._names) if not self.without else None
        self.store_disk = Disk(f"chaos-{self._mark}-store", folder / "disks/store", STORE_DISK_MIB)
        self.store_dir = self.store_disk.path / "store"

    @property
    def stores(self) -> dict[str, str]:
        """The URLs of the shared stores, by type."""
        objects = {} if self.objects is None else {OBJECTS: self.objects.url}
        return {FILE: self.store_dir.as_uri(), **objects}

    @property
    def store_dirs(self) -> list[Path]:
        """All checkpoint directories: the shared one, and each node's part of the ``local`` store."""
        return [self.store_dir, *(node.store_dir for node in self.nodes.values())]

    def clock(self) -> float:
        """Return the seconds since the run started. All records use this clock for ``at_s``."""
        return time.monotonic() - self._began_s

    def client(self, node: str | None = None, *, timeout_s: float = 15.0) -> AsyncClient:
        """Create a client for one node, or by default for all nodes. The caller must close it."""
        urls = [self.nodes[node].url] if node else [member.url for member in self.nodes.values()]
        return AsyncClient(urls, timeout_s=timeout_s)

    @property
    def majority(self) -> int:
        """The number of voters in a quorum."""
        return len(self.nodes) // 2 + 1

    # --- startup and shutdown ---

    async def __aenter__(self) -> Cluster:
        try:
            await leftovers.remove_of_dead_harnesses()
            await self._start()
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        at: TracebackType | None,
    ) -> None:
        await self._end()

    async def _start(self) -> None:
        if self.network is not None:
            await self.network.set_up()
        self.store_disk.make()
        self.store_dir.mkdir()
        logs = self.folder / "nodes"
        logs.mkdir()
        (self.folder / failpoints.HARMS).mkdir()
        key = self.folder / "nodes/cluster.key"
        key.touch(mode=0o600)
        key.write_text(new_key())
        if self._has_pool:
            self._flags += ["--provider-command", self._make_cloud(logs, key)]
        hosts = self._hosts()
        peers = ",".join(f"{name}={host}:{PEER_PORT}" for name, host in hosts.items())
        for name, host in hosts.items():
            disk = Disk(f"chaos-{self._mark}-{name}", self.folder / "disks" / name, NODE_DISK_MIB)
            disk.make()
            command = [*self.network.inside(name)] if self.network else []
            command += [sys.executable, "-m", NODE_MODULE]
            command += ["--name", name, "--peers", peers, "--http", f"{host}:{HTTP_PORT}"]
            command += ["--slots", str(self._slots)]
            command += ["--labels", f"rack={name}"] if self._racks else []
            command += ["--data-dir", str(disk.path / "data"), "--cluster-key-file", str(key)]
            command += (["--insecure"] if self.network else []) + self._flags
            url = f"http://{host}:{HTTP_PORT}"
            node = ChaosNode(name, disk, url, command, logs / f"{name}.log")
            node.environ = self._environ(node)
            self.nodes[name] = node
            node.start()
        self._keeper = asyncio.create_task(self._look_after_nodes(), name="keeper")
        await self._start_objects()
        await self.wait_warm()

    def _make_cloud(self, logs: Path, key: Path) -> str:
        """Return the command of a provider whose hosts have the harness's address, whichever node calls it."""
        flags = ["--cluster-key-file", str(key), *(["--insecure"] if self.network else [])]
        self.cloud = Cloud(logs, self.folder / "disks/pool", NODE_MODULE, flags, self._own_address)
        outside = ["nsenter", f"--net=/proc/{os.getpid()}/ns/net"] if self.network else []
        return shlex.join([*outside, *self.cloud.command])

    async def _start_objects(self) -> None:
        if self.without_objects:
            _log.info("no job keeps its checkpoints in s3://: %s", self.without_objects)
            return
        self.objects = ObjectStore(self._mark, self._own_address, self.folder / "object-server.log")
        await self.objects.start()

    @property
    def _own_address(self) -> str:
        return self.network.harness if self.network else f"{self._loopback}.{HARNESS}"

    @property
    def _loopback(self) -> str:
        """The first three octets of the addresses that this harness uses without namespaces."""
        return f"127.0.{int(self._mark.partition('-')[0]) % 250 + 1}"

    def _hosts(self) -> dict[str, str]:
        if self.network is not None:
            return dict(self.network.addresses)
        return {
            name: f"{self._loopback}.{number}" for number, name in enumerate(self._names, start=1)
        }

    def _environ(self, node: ChaosNode) -> dict[str, str]:
        environ = {
            **environ_of(self._mark, with_credentials(os.environ)),
            "OMP_NUM_THREADS": "1",
            NODE: node.name,
            failpoints.VARIABLE: str(node.failpoints_path),
        }
        if self._mutant:
            environ[edits.VARIABLE] = msgspec.json.encode(self._mutant).decode()
        return environ

    async def _look_after_nodes(self) -> None:
        while True:
            for node in self.nodes.values():
                node.look_after(time.monotonic())
            await asyncio.sleep(KEEP_POLL_S)

    async def stop_nodes(self) -> None:
        """Shut down all nodes and the object store gracefully, so that the caller can check for leaks.

        Raises:
            NoObjects: the object store had crashed.
        """
        if self._keeper is not None:
            self._keeper.cancel()
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))
        if self.cloud is not None:
            await self.cloud.terminate_all(environ_of(self._mark))
        if self.objects is not None:
            await self.objects.stop()

    async def _end(self) -> None:
        try:
            if self._keeper is not None:
                self._keeper.cancel()
            if self.objects is not None:
                with contextlib.suppress(NoObjects):
                    await self.objects.stop()
            await leftovers.remove_of(self._mark)
        finally:
            shutil.rmtree(self.folder / "disks", ignore_errors=True)
            (self.folder / "nodes/cluster.key").unlink(missing_ok=True)
            self.history.close()

    # --- inspection ---

    def processes(self, role: Role) -> list[Process]:
        """Return the running processes with this role on all nodes except pool hosts."""
        return [
            process
            for process in marked(self._mark)
            if process.role is role and process.node in self.nodes
        ]

    async def wait_warm(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until every node that is not held down is ready and can fork workers.

        Raises:
            CannotStart: the wait timed out.
        """
        deadline_s = time.monotonic() + timeout_s
        for node in self.nodes.values():
            while not (node.held or await self._is_warm(node.name)):
                if time.monotonic() > deadline_s:
                    raise CannotStart(
                        f"node {node.name} was not ready within {timeout_s:g} s:\n{node.log_tail()}"
                    )
                await asyncio.sleep(POLL_S)

    async def _is_warm(self, name: str) -> bool:
        health = await self.health(name)
        return health is not None and bool(health["ready"] and health["details"]["warm"])

    async def health(self, name: str) -> types.HealthView | None:
        """Return a node's health report, or None if the node is down or does not respond in time."""
        if not self.nodes[name].running:
            return None
        async with self.client(name, timeout_s=ASK_TIMEOUT_S) as client:
            with contextlib.suppress(DistroMLError, OSError):
                return await client.health()
        return None

    async def leader(self) -> str | None:
        """Return the node that claims leadership with the highest term, or None."""
        responses = await asyncio.gather(*(self.health(name) for name in self.nodes))
        leading = [(health["term"], health["node"]) for health in responses if health and health["role"] == "leader"]  # fmt: skip
        return max(leading)[1] if leading else None
