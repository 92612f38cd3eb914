"""The process that srun starts on each host: ``python -m distroml.slurm.task STATE_DIR``.

It writes the host's slots and ports (an ``Offer``) to standard output, reads the nodes' flags (a ``Plan``) from
standard input, and runs its nodes until that input closes.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from distroml.common.decoders import decode_json
from distroml.deploy.slurm.layout import PORTS_PER_HOST, Offer, Plan
from distroml.deploy.slurm.state import StateDirectory
from distroml.errors import ConfigError, DistroMLError, Unavailable

FAILED: Final = "distroml task failed: "
POLL_S: Final = 1.0
MAX_STARTS: Final = 5
START_WINDOW_S: Final = 600.0
"""The window within which ``MAX_STARTS`` crashes stop a node from being restarted."""
LOG_TAIL_BYTES: Final = 2048

_LAUNCHER_PREFIXES: Final = ("SLURM_", "PMI_", "PMIX_")
_KEPT_PREFIXES: Final = (
    *("SLURM_ARRAY_", "SLURM_CONF", "SLURM_CPUS_"),
    *("SLURM_SUBMIT_DIR", "SLURM_TMPDIR"),
)
# A write to a shared file system can take a second.
_TIMEOUTS: Final = {"DISTROML_ELECTION_TIMEOUT_MS": "1500", "DISTROML_NODE_TIMEOUT_MS": "10000"}


def offer(host: str, ports: tuple[int, ...], environ: Mapping[str, str]) -> Offer:
    """Build this host's offer, with one slot per GPU, or per CPU if there are no GPUs.

    ``DISTROML_SLOTS`` overrides the slot count.
    """
    processors = int(environ["SLURM_CPUS_ON_NODE"])
    gpus = int(environ.get("SLURM_GPUS_ON_NODE") or 0)
    override = environ.get("DISTROML_SLOTS", "").strip()
    if override and not override.isdecimal():
        raise ConfigError(f"DISTROML_SLOTS must be an integer, not {override!r}.")
    return Offer(host, int(override or gpus or processors), ports, processors, gpus)


def node_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for nodes, with longer timeouts and without Slurm's task variables.

    Frameworks would otherwise mistake this task's rank for a worker's.
    """
    return _TIMEOUTS | {
        name: value
        for name, value in environ.items()
        if name.startswith(_KEPT_PREFIXES) or not name.startswith(_LAUNCHER_PREFIXES)
    }


class _Node:
    """A node's process, which is started again when it crashes."""

    def __init__(
        self, name: str, flags: Sequence[str], state: StateDirectory, environ: Mapping[str, str]
    ) -> None:
        self._name = name
        self._flags = [f"--name={name}", f"--data-dir={state.nodes / name}", "--store-dir=", *flags]
        self._log = state.logs / f"{name}.log"
        self._environ = environ
        self._starts: deque[float] = deque(maxlen=MAX_STARTS)
        self.process = self._start()

    def keep_running(self) -> None:
        """Restart the node if it has exited. Raise Unavailable on a config error or a crash loop."""
        code = self.process.poll()
        if code is None:
            return
        recent = sum(time.monotonic() - start < START_WINDOW_S for start in self._starts)
        if code == ConfigError.exit_code or recent == MAX_STARTS:
            raise Unavailable(
                f"{self._name} ended with code {code}: {self._last_line()} See {self._log}."
            )
        self.process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        self._starts.append(time.monotonic())
        with self._log.open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-P", "-m", "distroml.node", *self._flags],
                env=self._environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _last_line(self) -> str:
        with self._log.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
            return log.read().decode(errors="replace").strip().rpartition("\n")[2]


def _reserve_port(stack: contextlib.ExitStack) -> int:
    """Bind a free port without listening, and return its number.

    Until ``stack`` closes, the kernel assigns the port to no one else, but a node can listen on it.
    """
    reserved = stack.enter_context(socket.socket())
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("0.0.0.0", 0))
    return int(reserved.getsockname()[1])


def _serve(host: str, state: StateDirectory, stack: contextlib.ExitStack) -> None:
    if not state.nodes.is_dir():
        raise ConfigError(
            f"{state.root} does not exist; put the state directory on a file system that all hosts share."
        )
    ports = tuple(_reserve_port(stack) for _ in range(PORTS_PER_HOST))
    print(msgspec.json.encode(offer(host, ports, os.environ)).decode(), flush=True)
    if not (line := sys.stdin.buffer.readline()):
        return
    # Use a private TMPDIR, so other users cannot take the nodes' predictable socket names.
    private = tempfile.TemporaryDirectory(prefix="dml-", ignore_cleanup_errors=True)
    environ = node_environment(os.environ) | {"TMPDIR": stack.enter_context(private)}
    nodes: list[_Node] = []
    stack.callback(_stop, nodes)
    for name, flags in decode_json(line, type=Plan)[host].items():
        nodes.append(_Node(name, flags, state, environ))
    while not select.select([sys.stdin], [], [], POLL_S)[0]:
        for node in nodes:
            node.keep_running()


def _stop(nodes: Sequence[_Node]) -> None:
    for node in nodes:
        node.process.terminate()
    for node in nodes:
        node.process.wait()  # a node limits its own shutdown


def main() -> int:
    """Run this host's nodes until standard input closes, and return the exit code."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    host = os.environ["SLURMD_NODENAME"]
    with contextlib.ExitStack() as stack:
        try:
            _serve(host, StateDirectory(Path(sys.argv[1])), stack)
        except (DistroMLError, OSError) as error:
            print(f"{FAILED}On {host}: {error}", flush=True)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
