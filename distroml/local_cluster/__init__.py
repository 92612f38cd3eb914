"""A cluster of real ``distroml-node`` processes on this machine, for the demo, drills, tests and benchmarks.

Nodes run as a user would run them, each in its own process group with its own data directory. Signals are sent only to
processes that were started here. Leaving the context stops them all, even after an error.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from distroml.client import AsyncClient
from distroml.common.host.ports import unused_ports
from distroml.errors import DistroMLError
from distroml.node.config.settings import NodeSettings, build_parser
from distroml.runtime.control.protocol import FIRST_PROTOCOL, WORKER_PROTOCOL, forkserver_name
from distroml.runtime.control.sockets import socket_path
from distroml.security import certificates
from distroml.security.tokens import new_token

START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 15.0
POLL_S = 0.05
LOG_TAIL_LINES = 40
NODE_MODULE = "distroml.node"


class LocalNode:
    """A handle to one node of a ``LocalCluster``, whose addresses and files persist across process restarts."""

    def __init__(
        self,
        name: str,
        directory: Path,
        arguments: list[str],
        http: str,
        peer_address: str,
        module: str = NODE_MODULE,
        scheme: str = "http",
    ) -> None:
        self.name = name
        self.peer_address = peer_address
        """The address at which other nodes reach this node."""
        self.data_dir = directory / name
        self.store_dir = self.data_dir / "store"
        """The directory with this node's part of the ``local`` store."""
        self.log_path = directory / f"{name}.log"
        self.url = f"{scheme}://{http}"
        self.arguments = arguments
        """The command-line flags for the node's next start."""
        self.own_environ: dict[str, str] = {}
        """Environment variables for the node's next start, which override the cluster's."""
        self.launcher: list[str] = []
        """A prefix for the node's command, such as ``nsenter``. It must ``exec`` the node."""
        self._module = module
        self._environ: Mapping[str, str] = os.environ
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The id of the node's process, or ``None`` if it is not running."""
        return self._process.pid if self.running and self._process else None

    @property
    def running(self) -> bool:
        """Whether the node's process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code of the latest process, as in ``subprocess``, or ``None`` if it has not exited."""
        return self._process.poll() if self._process else None

    def start(self, environ: Mapping[str, str] | None = None) -> None:
        """Start the node's process, appending to its log file. ``environ`` defaults to that of the last start."""
        if self.running:
            raise RuntimeError(f"node {self.name} runs already")
        self._environ = environ or self._environ
        command = [*self.launcher, sys.executable, "-m", self._module, *self.arguments]
        with self.log_path.open("ab") as log:
            self._process = _launch(command, log.fileno(), {**self._environ, **self.own_environ})

    def drop_flag(self, flag: str) -> None:
        """Remove a flag and its value from the arguments for later starts."""
        while flag in self.arguments:
            at = self.arguments.index(flag)
            del self.arguments[at : at + 2]

    def signal(self, number: int) -> None:
        """Send a signal to the node's process only, not to its workers."""
        if self._process is not None and self.running:
            self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the node's process with SIGKILL and reap it. Does nothing if it is not running."""
        self.signal(signal.SIGKILL)
        if self._process is not None:
            self._process.wait()

    def power_off(self) -> None:
        """Kill the node and all its workers with SIGKILL, as if the host had lost power.

        After ``kill`` alone, the workers survive for a while so that a restarted node can adopt them.
        """
        self.kill()
        # The node may run an earlier version.
        protocols = range(FIRST_PROTOCOL, WORKER_PROTOCOL + 1)
        sockets = {
            str(socket_path(self.data_dir, forkserver_name(protocol))).encode()
            for protocol in protocols
        }
        for entry in Path("/proc").iterdir():
            with contextlib.suppress(OSError):
                if not entry.name.isdecimal():
                    continue
                if sockets & set((entry / "cmdline").read_bytes().split(b"\0")):
                    os.kill(int(entry.name), signal.SIGKILL)  # workers die with their fork server

    async def stop(self) -> int | None:
        """Stop the node with SIGTERM, and return its exit code.

        The node is killed if it has not exited within ``STOP_TIMEOUT_S``, or if this call is cancelled.
        """
        self.signal(signal.SIGTERM)
        try:
            for _ in range(round(STOP_TIMEOUT_S / POLL_S)):
                if not self.running:
                    break
                await asyncio.sleep(POLL_S)
        finally:
            self.kill()
        return self.exit_code

    def log_tail(self, lines: int = LOG_TAIL_LINES) -> str:
        """Return the last ``lines`` lines of the node's log."""
        try:
            return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-lines:])
        except FileNotFoundError:
            return "(no log)"


class LocalCluster:
    """A cluster of real node processes on this machine, used as an async context manager.

    ``async with LocalCluster(directory, nodes=3, slots=2) as cluster: ...`` starts the nodes, waits until they are
    ready, and stops them on exit.

    Args:
        directory: the directory for the nodes' data and logs.
        nodes: the number of voters, which are named a, b, c, …
        learners: the number of additional nodes that do not vote, named l1, l2, …
        slots: the number of slots of every node, or one number per node with the learners last.
        arguments: additional command-line flags for the voters and the learners.
        environ: additional environment variables for every node.
        node_environ: environment variables by node name, which override ``environ`` at every start.
        module: the Python module to run instead of ``distroml-node``.
        auth: enable accounts. The attribute ``token`` is then an admin token.
        tls: enable TLS for the API and between nodes. The attribute ``ca_file`` is then the CA certificate. Requires
            the extra ``tls``.
    """

    def __init__(
        self,
        directory: Path,
        *,
        nodes: int = 3,
        learners: int = 0,
        slots: int | Iterable[int] = 2,
        arguments: Iterable[str] = (),
        environ: Mapping[str, str] | None = None,
        node_environ: Mapping[str, Mapping[str, str]] | None = None,
        module: str = NODE_MODULE,
        auth: bool = False,
        tls: bool = False,
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory, self._module = directory, module
        self._token_file, arguments = directory / "admin-token", list(arguments)
        self.token = _admin_token(self._token_file) if auth else ""
        self.ca_file = _authority(directory / "pki", arguments) if tls else None
        self.environ = {**os.environ, "OMP_NUM_THREADS": "1", **(environ or {})}
        voters = [chr(ord("a") + number) for number in range(nodes)]
        names = voters + [f"l{number + 1}" for number in range(learners)]
        slot_counts = [slots] * len(names) if isinstance(slots, int) else list(slots)
        ports = free_ports(2 * len(names))
        addresses = [f"127.0.0.1:{port}" for port in ports[: len(names)]]
        peers = ",".join(f"{n}={at}" for n, at in zip(voters, addresses, strict=False))
        self.nodes: dict[str, LocalNode] = {}
        for name, at, http_port, slot_count in zip(
            names, addresses, ports[len(names) :], slot_counts, strict=True
        ):
            node = self._add(name, at, f"127.0.0.1:{http_port}", slot_count)
            if name not in voters:
                node.arguments += ["--join", peers, "--listen", at]
            elif len(names) > 1:
                node.arguments += ["--peers", peers]
            node.arguments += arguments
        for name, own_environ in (node_environ or {}).items():
            self.nodes[name].own_environ.update(own_environ)

    def add(self, name: str, *, slots: int = 0) -> LocalNode:
        """Add a node without starting it, and return it.

        The node shares the cluster's ``auth`` and ``tls`` settings, but not its ``arguments``. Append any other flags
        to the node's own ``arguments``, including those that make it join.
        """
        peer_address, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        return self._add(name, peer_address, http, slots)

    def _add(self, name: str, peer_address: str, http: str, slots: int) -> LocalNode:
        flags = ["--name", name, "--http", http, "--slots", str(slots)]
        flags += ["--data-dir", str(self.directory / name)]
        if self.token:
            flags += ["--admin-token-file", str(self._token_file)]
        if self.ca_file:
            flags += _tls_flags(self.ca_file, name)
        scheme = "https" if self.ca_file else "http"
        self.nodes[name] = LocalNode(
            name, self.directory, flags, http, peer_address, self._module, scheme
        )
        return self.nodes[name]

    @property
    def urls(self) -> list[str]:
        """The API URLs of all nodes."""
        return [node.url for node in self.nodes.values()]

    @property
    def client_environ(self) -> dict[str, str]:
        """The environment variables that point the command line and the Python API at this cluster."""
        return {
            "DISTROML_URL": ",".join(self.urls),
            "DISTROML_TOKEN": self.token,
            "DISTROML_CA_FILE": str(self.ca_file or ""),
        }

    def copies(self, path: str) -> list[Path]:
        """Return the existing copies of a path in the ``local`` store on the nodes' disks, in node order."""
        places = [node.store_dir / path for node in self.nodes.values()]
        return [place for place in places if place.exists()]

    async def __aenter__(self) -> LocalCluster:
        try:
            for node in self.nodes.values():
                node.start(self.environ)
            await self.wait_ready()
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._end()

    async def _end(self) -> None:
        try:
            await asyncio.gather(*(node.stop() for node in self.nodes.values()))
        finally:
            for node in self.nodes.values():
                node.kill()

    def client(self, *names: str, timeout_s: float = 15.0, token: str | None = None) -> AsyncClient:
        """Create a client that tries the named nodes in order, or all nodes if none is named.

        The client uses the cluster's admin token unless ``token`` is given.
        """
        urls = [self.nodes[name].url for name in names] or self.urls
        token = self.token if token is None else token
        return AsyncClient(urls, timeout_s=timeout_s, token=token, ca_file=self.ca_file)

    async def wait_ready(self, *names: str, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until the named nodes (default: all) are ready to serve requests.

        Raises:
            RuntimeError: a node has exited; the message includes the end of its log.
            TimeoutError: a node was not ready within ``timeout_s``.
        """
        for name in names or self.nodes:
            node = self.nodes[name]
            async with self.client(name, timeout_s=5.0) as client:
                await self.until(
                    lambda node=node, client=client: _ready(node, client, bool(self.token)),  # type: ignore[misc]
                    lambda is_ready: bool(is_ready),
                    f"node {name} to be ready",
                    timeout_s=timeout_s,
                )

    async def leader(self, timeout_s: float = 10.0) -> str:
        """Wait until all running nodes agree on a running leader, and return its name."""

        async def ask() -> set[str | None]:
            names: set[str | None] = set()
            for name, node in self.nodes.items():
                if node.running:
                    async with self.client(name, timeout_s=2.0) as client:
                        names.add((await client.leader())["leader"])
            return names

        def agreed(names: set[str | None]) -> bool:
            return len(names) == 1 and all(n is not None and self.nodes[n].running for n in names)

        leaders = await self.until(
            ask, agreed, "all nodes to agree on a leader", timeout_s=timeout_s
        )
        return str(leaders.pop())

    async def until(
        self,
        ask: Callable[[], Any],
        holds: Callable[[Any], bool],
        what: str,
        *,
        timeout_s: float = 30.0,
    ) -> Any:
        """Poll the coroutine function ``ask`` until ``holds`` accepts its result, and return that result.

        Polling continues after a ``DistroMLError``. ``what`` describes the wait in the timeout's message.

        Raises:
            TimeoutError: names what was awaited, the last result, and each node's log tail.
        """
        deadline = time.monotonic() + timeout_s
        result: Any = None
        while time.monotonic() < deadline:
            try:
                result = await ask()
                if holds(result):
                    return result
            except DistroMLError as error:
                result = error
            await asyncio.sleep(POLL_S)
        raise TimeoutError(
            f"waited {timeout_s:g} s for {what}; last result: {result!r}\n{self.log_tails()}"
        )

    def log_tails(self, lines: int = LOG_TAIL_LINES) -> str:
        """Return each node's state and last log lines as one string, for failure messages."""
        return "\n".join(
            f"--- {node.name} ({'running' if node.running else f'exit {node.exit_code}'})\n"
            f"{node.log_tail(lines)}"
            for node in self.nodes.values()
        )


def _launch(command: list[str], log: int, environ: Mapping[str, str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
        env=dict(environ),
    )


async def _ready(node: LocalNode, client: AsyncClient, auth: bool) -> bool:
    if not node.running:
        raise RuntimeError(
            f"node {node.name} is not running (exit {node.exit_code}):\n{node.log_tail()}"
        )
    return bool(await client.ready() and (not auth or await client.whoami()))


def _admin_token(path: Path) -> str:
    """Return the admin token stored at ``path``, creating it unless an earlier cluster left one."""
    if not path.exists():
        certificates.write_new(path, f"{new_token()}\n".encode(), mode=0o600, force=False)
    return path.read_text().strip()


def _authority(directory: Path, arguments: list[str]) -> Path:
    if not (directory / "ca.crt").exists():
        cluster = (
            build_parser().parse_known_args(arguments)[0].cluster_id or NodeSettings().cluster_id
        )
        certificates.make_authority(
            directory, cluster=cluster, days=certificates.CA_DAYS, force=True
        )
    return directory / "ca.crt"


def _tls_flags(ca_file: Path, name: str) -> list[str]:
    files, _ = certificates.make_node(
        ca_file.parent, name, hosts=(), days=certificates.NODE_DAYS, force=True
    )
    return [
        "--https",
        f"--tls-cert={files.certificate}",
        f"--tls-key={files.private_key}",
        f"--tls-ca={ca_file}",
    ]


def free_ports(count: int) -> list[int]:
    """Return ``count`` loopback ports that are currently unused."""
    ports = list(islice(unused_ports(), count))
    if len(ports) < count:
        raise RuntimeError(f"fewer than {count} free ports on loopback")
    return ports
