"""An autoscaling provider that starts nodes on this machine, for trying pools and as an example.

Each host is a directory. Its node holds a lock on a file there while it runs, so a repeated call starts no second node,
and no signal is sent to a process that reuses the pid.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Final, get_args

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.files import try_lock
from distroml.common.host.ports import unused_ports
from distroml.errors import UNDECODABLE
from distroml.model.nodes.provider_calls import (
    VERSION,
    Action,
    Answer,
    Call,
    HostAnswer,
    HostRequest,
)

STOP_LIMIT_S: Final = 45.0
"""How long to wait before sending SIGKILL. A node exits within 42 s of SIGTERM."""
KILL_LIMIT_S: Final = 5.0
POLL_S: Final = 0.05
_LOCK: Final = "node.pid"
_FILE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


class LocalHosts:
    """The simulated hosts of one pool, each a directory with a local node process."""

    def __init__(self, directory: Path, node_flags: Sequence[str], capacity: int | None) -> None:
        self._directory, self._node_flags, self._capacity = directory, node_flags, capacity

    def names(self) -> list[str]:
        return sorted(path.name for path in self._directory.iterdir() if path.is_dir())

    def create(self, host: HostRequest) -> HostAnswer:
        """Start the host's node, unless it is already running or the pool is full."""
        home = self._directory / host.name
        if not home.exists() and self._capacity is not None and len(self.names()) >= self._capacity:
            message = f"--capacity is {self._capacity}"
            return HostAnswer(name=host.name, state="no_capacity", message=message)
        home.mkdir(exist_ok=True)
        with (home / _LOCK).open("ab") as lock, (home / "node.log").open("ab") as log:
            if try_lock(lock.fileno()):
                lock.truncate(0)
                self._start(host, home, lock.fileno(), log.fileno())
        return HostAnswer(name=host.name, state="exists", id=f"pid {_pid_in(home)}")

    def terminate(self, names: Sequence[str]) -> list[HostAnswer]:
        """Stop the named hosts' nodes and delete their directories."""
        homes = [self._directory / name for name in names]
        for number, limit_s in ((signal.SIGTERM, STOP_LIMIT_S), (signal.SIGKILL, KILL_LIMIT_S)):
            for home in filter(_runs, homes):
                with contextlib.suppress(ProcessLookupError, ValueError):
                    os.kill(int(_pid_in(home)), number)
            deadline_s = time.monotonic() + limit_s
            while any(map(_runs, homes)) and time.monotonic() < deadline_s:
                time.sleep(POLL_S)
        return [_delete(home) for home in homes]

    def _addresses_for(self, home: Path) -> list[str]:
        """Choose a free peer address and HTTP address, and reserve them in a file in ``home``.

        The file is needed because nodes that are still starting have not bound their ports yet.
        """
        files = self._directory.glob("*/addresses")
        taken = {address for file in files for address in file.read_text().split()}
        unused = (f"127.0.0.1:{port}" for port in unused_ports())
        addresses = list(islice((address for address in unused if address not in taken), 2))
        (home / "addresses").write_text(" ".join(addresses))
        return addresses

    def _start(self, host: HostRequest, home: Path, lock: int, log: int) -> None:
        peers, http = self._addresses_for(home)
        flags = ["--data-dir", str(home / "data"), "--listen", peers, "--http", http]
        # The leader's own settings are among the variables, and are not for this node.
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("DISTROML_") or name.startswith("DISTROML_SECRET_")
        }
        subprocess.Popen(
            [sys.executable, "-m", "distroml.node", *flags, *self._node_flags],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=inherited | host.environment,
            start_new_session=True,
            pass_fds=(lock,),
            # The child writes its own pid, so it is recorded even if this process is killed now.
            preexec_fn=lambda: os.write(lock, b"%d" % os.getpid()),
        )


def _pid_in(home: Path) -> str:
    return (home / _LOCK).read_text()


def _runs(home: Path) -> bool:
    try:
        with (home / _LOCK).open("rb") as lock:
            return not try_lock(lock.fileno())
    except FileNotFoundError:
        return False


def _delete(home: Path) -> HostAnswer:
    if _runs(home):
        return HostAnswer(name=home.name, state="failed", message="its node does not end")
    try:
        if home.exists():
            shutil.rmtree(home)
    except OSError as error:
        return HostAnswer(name=home.name, state="failed", message=str(error))
    return HostAnswer(name=home.name, state="gone")


def answer(call: Call, directory: Path, node_flags: Sequence[str], capacity: int | None) -> Answer:
    """Execute a provider call. A file lock serializes the calls for each pool."""
    directory = directory / call.cluster_id / call.pool.name
    directory.mkdir(parents=True, exist_ok=True)
    hosts = LocalHosts(directory, node_flags, capacity)
    with (directory / "lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if call.action == "create":
            return Answer(hosts=tuple(map(hosts.create, call.hosts)))
        if call.action == "terminate":
            return Answer(hosts=tuple(hosts.terminate([host.name for host in call.hosts])))
        return Answer(hosts=tuple(HostAnswer(name=name, state="exists") for name in hosts.names()))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m distroml.deploy.local_provider",
        description="A --provider-command that starts nodes on this machine. Reads the request from standard input.",
    )
    parser.add_argument(
        "--directory", type=Path, required=True, help="directory for the nodes' data and logs"
    )
    parser.add_argument("--capacity", type=int, help="maximum number of hosts per pool")
    parser.add_argument(
        "--node-flags",
        type=shlex.split,
        default=[],
        help="additional flags for each node, such as --node-flags='--cluster-key-file /etc/distroml/key'",
    )
    parser.add_argument("action", choices=get_args(Action))
    args = parser.parse_args()
    try:
        call = decode_json(sys.stdin.buffer.read(), type=Call)
    except UNDECODABLE as error:
        parser.error(f"standard input is not a call: {error}")
    if (call.version, call.action) != (VERSION, args.action):
        parser.error(f"standard input is not a call to {args.action} of version {VERSION}")
    for name in (call.cluster_id, call.pool.name, *(host.name for host in call.hosts)):
        if not _FILE_NAME.fullmatch(name):
            parser.error(f"{name!r} cannot name a directory")
    try:
        response = answer(
            call, args.directory.expanduser().absolute(), args.node_flags, args.capacity
        )
    except OSError as error:
        sys.exit(str(error))
    sys.stdout.buffer.write(msgspec.json.encode(response))


if __name__ == "__main__":
    main()
