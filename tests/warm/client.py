"""Forks nodes and forkservers from warm processes, which have already imported their modules.

Each warm process is started when it is first needed.
"""

from __future__ import annotations

import atexit
import compileall
import contextlib
import functools
import itertools
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from tests import standin
from tests.warm.process import (
    CHANNEL,
    GPU_WORKERS,
    NODES,
    TORCH,
    TRANSFORMERS,
    WORKERS,
    Request,
    python_path,
)

ROOT = Path(__file__).resolve().parents[2]
ADDRESS = "WARM_PROCESS"
"""The environment variable that gives a test's nodes the address of the warm process that has imported torch."""
NODE_VARIABLE = "NODE_MODULE"
"""The environment variable that names the module which ``tests.warm.node`` runs as the node."""
PADDING = "-" * 4096
"""A filler argument of the warm process, which its children overwrite with their own command lines."""
TIMEOUT_S = 150.0
ENVIRONMENT = {
    WORKERS: {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "PYTHONHASHSEED": "0"},
    NODES: {"OMP_NUM_THREADS": "1"},
}
"""The environment variables of each kind of warm process that an interpreter or a library reads only at startup.

The values match those with which agents start their forkservers, and clusters their nodes.
"""
ENVIRONMENT[TORCH] = ENVIRONMENT[TRANSFORMERS] = ENVIRONMENT[GPU_WORKERS] = ENVIRONMENT[WORKERS]
NODE_PARENTS = 3
"""The number of warm processes that take turns forking nodes.

Nodes forked from one interpreter would share its hash seed, and so agree on the order of sets.
"""

_WARM_NODE = "tests.warm.node"
_parents = itertools.cycle(range(NODE_PARENTS))


class Forked:
    """A handle to a forked process, with the part of ``subprocess.Popen``'s interface that callers need."""

    def __init__(self, pid: int, connection: socket.socket) -> None:
        self.pid, self.connection = pid, connection
        self.returncode: int | None = None

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def poll(self) -> int | None:
        with contextlib.suppress(BlockingIOError):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> None:
        """Wait for the process to exit.

        Raises:
            TimeoutError: the process is still running after ``timeout`` seconds.
        """
        if self.returncode is None:
            self.connection.settimeout(timeout)
            self._ended(self.connection.recv(32))

    def _ended(self, exit_code: bytes) -> None:
        self.returncode = int(exit_code)
        self.connection.close()


def fork(command: Sequence[str], channel: int, output: int, environ: Mapping[str, str]) -> Forked:
    """Run the command ``python -m MODULE ...`` in a fork of the warm process that has imported torch.

    An argument that equals the descriptor number ``channel`` is replaced by that descriptor's number in the child.
    """
    command = [CHANNEL if one == str(channel) else one for one in command]
    return _fork(name(environ), command, [output, channel], environ)


def fork_earlier(
    command: Sequence[str], channel: int, output: int, environ: Mapping[str, str]
) -> Forked:
    """Run a command as ``fork`` does, but from the earlier commit whose package is on ``environ``'s Python path."""
    command = [CHANNEL if one == str(channel) else one for one in command]
    return _fork(_start(TORCH), command, [output, channel], {**environ, "PYTHONSAFEPATH": "1"})


def warm(
    *, module: str = "distroml.node", environ: Mapping[str, str] | None = None, **options: Any
) -> dict[str, Any]:
    """Return the arguments for a ``LocalCluster`` whose nodes and forkservers are forked from warm processes."""
    _fork_nodes()
    added = {ADDRESS: name(environ or {}), NODE_VARIABLE: module}
    return {**options, "module": _WARM_NODE, "environ": {**(environ or {}), **added}}


def warm_for_transformers(**options: Any) -> dict[str, Any]:
    """Return ``LocalCluster`` arguments as ``warm`` does, with Transformers also imported ahead for the workers."""
    _fork_nodes()
    added = {ADDRESS: _start(TRANSFORMERS), NODE_VARIABLE: "distroml.node"}
    return dict(module=_WARM_NODE, environ=added, **options)  # refuses a second module or environ


def warm_earlier(environ: Mapping[str, str]) -> dict[str, Any]:
    """Return ``LocalCluster`` arguments for the earlier commit whose package is on ``environ``'s Python path.

    Only the forkservers are forked from a warm process, not the nodes.
    """
    (package,) = python_path(environ)
    compileall.compile_dir(package, quiet=1)  # or all nodes compile it, at the same time
    paths = os.pathsep.join([package, str(ROOT)])
    added = {ADDRESS: _start(TORCH), NODE_VARIABLE: "distroml.node", "PYTHONPATH": paths}
    return {"module": _WARM_NODE, "environ": {**environ, **added}}


def name(environ: Mapping[str, str] = {}) -> str:
    """Return the abstract socket address of the warm process that has imported torch.

    Use the one that this process's environment names, or else start one.
    """
    kind = GPU_WORKERS if standin.GPUS_VARIABLE in environ else WORKERS
    return os.environ.get(ADDRESS) or _start(kind)


@functools.cache
def _fork_nodes() -> None:
    from distroml import local_cluster  # here, since nodes of earlier commits import this module

    local_cluster._launch = functools.partial(_launch_or_fork, local_cluster._launch)


def _launch_or_fork(launch: Any, command: list[str], log: int, environ: Mapping[str, str]) -> Any:
    if command[2] != _WARM_NODE or _changes_imports(environ):
        return launch(command, log, environ)
    return _fork(_start(NODES, next(_parents)), command, [log], environ)


def _changes_imports(environ: Mapping[str, str]) -> bool:
    """Return whether a node with this environment would import different code than the warm process did."""
    places = [Path(place) for place in python_path(environ) if Path(place) != ROOT]
    return any((at / one).exists() for at in places for one in ("distroml", "sitecustomize.py"))


def _fork(
    address: str, command: Sequence[str], descriptors: list[int], environ: Mapping[str, str]
) -> Forked:
    _, _, module, *arguments = command
    request = Request(module, arguments, os.getcwd(), dict(environ))
    connection = _connected(address)
    socket.send_fds(connection, [msgspec.json.encode(request)], descriptors)
    return Forked(int(connection.recv(32)), connection)


def _connected(address: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.settimeout(TIMEOUT_S)
    connection.connect("\0" + address)
    return connection


_STARTING = threading.Lock()


def _start(kind: str, number: int = 0) -> str:
    """Start a warm process only once, even if several threads ask for it, and return its address."""
    with _STARTING:
        return _launch(kind, number)


@functools.cache
def _launch(kind: str, number: int) -> str:
    """Start a warm process and return its address once its imports are done, so that no test times out on them."""
    from distroml.common.host.memory.huge_pages import MALLOC_TUNABLES  # earlier commits lack it

    added = (
        {"GLIBC_TUNABLES": MALLOC_TUNABLES} if kind in (WORKERS, GPU_WORKERS, TRANSFORMERS) else {}
    )
    if kind == GPU_WORKERS:
        added["PYTHONPATH"] = str(standin.installed())
    own = f"distroml-warm-{os.getpid()}-{kind}-{number}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind("\0" + own)
        listener.listen(64)
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.warm.process", kind, str(listener.fileno()), PADDING],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            cwd=ROOT,
            env=os.environ | ENVIRONMENT[kind] | added,
        )
    atexit.register(process.communicate)
    with _connected(own) as connection:
        connection.shutdown(socket.SHUT_WR)  # asks for nothing
        connection.recv(1)
    return own
