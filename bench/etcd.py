"""A three-member etcd cluster on loopback, the baseline of the consensus benchmarks.

Driven over the HTTP/JSON gateway of their client ports (``/v3/kv/put``), which etcd serves by itself.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import os
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from bench.http_load import Endpoint, post
from bench.processes import Broken, die_with_parent, end, tail
from distroml.local_cluster import free_ports

PROGRAM = "etcd"
HOW_TO_GET = (
    "etcd is not installed, so there is no peer but the disk; "
    "install Debian's package (apt-get install etcd-server) or put an etcd of your own on PATH"
)
PUT = "/v3/kv/put"
MEMBERS = ("m0", "m1", "m2")
VALUE_BYTES = 256
KEYS = 1000
"""Distinct keys that are written in turn; etcd keeps the revisions."""
START_TIMEOUT_S = 20.0
POLL_S = 0.02
CALL_TIMEOUT_S = 2.0


def installed() -> bool:
    """Return whether etcd is on ``PATH``."""
    return shutil.which(PROGRAM) is not None


def version() -> str:
    """Return the program name and version, such as ``etcd 3.4.23``."""
    output = subprocess.run(
        [PROGRAM, "--version"], capture_output=True, text=True, timeout=START_TIMEOUT_S, check=True
    ).stdout
    return f"etcd {output.partition('etcd Version:')[2].split()[0]}"


def puts() -> Callable[[], bytes]:
    """Return a factory of requests that write ``VALUE_BYTES`` random bytes to each key in turn."""
    numbers = itertools.count()

    def request() -> bytes:
        return put_request(f"key-{next(numbers) % KEYS}", os.urandom(VALUE_BYTES))

    return request


def put_request(key: str, value: bytes) -> bytes:
    """Build the raw HTTP request for one write through the gateway."""
    return post(PUT, _json(_pair(key, value)))


class EtcdCluster:
    """An async context manager that runs three etcd members and always stops them on exit.

    Apart from addresses and directories, it uses etcd's defaults: fsync is on, the heartbeat interval is 100 ms, and
    the election timeout is 1000 ms.
    """

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        ports = free_ports(2 * len(MEMBERS))
        self.ports = dict(zip(MEMBERS, ports, strict=False))
        """The client port of each member."""
        self._peer_ports = dict(zip(MEMBERS, ports[len(MEMBERS) :], strict=True))
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    async def __aenter__(self) -> EtcdCluster:
        try:
            for name in MEMBERS:
                self.start(name)
            await self.leader()
        except BaseException:
            self._end()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._end()

    def _end(self) -> None:
        for process in self._processes.values():
            end(process)

    def endpoints(self) -> list[Endpoint]:
        return [("127.0.0.1", port) for port in self.ports.values()]

    def start(self, name: str) -> None:
        """Start a member, for the first time or again."""
        client = f"http://127.0.0.1:{self.ports[name]}"
        peer = f"http://127.0.0.1:{self._peer_ports[name]}"
        everyone = ",".join(
            f"{member}=http://127.0.0.1:{at}" for member, at in self._peer_ports.items()
        )
        arguments = [PROGRAM, "--name", name, "--data-dir", str(self._directory / name)]
        arguments += ["--listen-client-urls", client, "--advertise-client-urls", client]
        arguments += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        arguments += ["--initial-cluster", everyone]
        with self._log(name).open("ab") as log:
            self._processes[name] = subprocess.Popen(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=die_with_parent,
            )

    def kill(self, name: str) -> None:
        """SIGKILL a member. Call ``reap`` before restarting it."""
        self._processes[name].send_signal(signal.SIGKILL)

    def reap(self, name: str) -> None:
        self._processes[name].wait()

    async def leader(self) -> str:
        """Wait until all members agree on a leader, and return its name.

        Raises:
            Broken: they do not agree within ``START_TIMEOUT_S``, or a member has exited.
        """
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            for name, process in self._processes.items():
                if process.poll() is not None:
                    output = self._log(name).read_text(errors="replace")
                    raise Broken(f"etcd {name} ended with {process.returncode}: {tail(output)}")
            responses = [await asyncio.to_thread(self._status, name) for name in MEMBERS]
            ids = {response["header"]["member_id"]: n for n, response in zip(MEMBERS, responses, strict=True) if response}  # fmt: skip
            leaders = {response.get("leader") for response in responses if response}
            if len(ids) == len(MEMBERS) and len(leaders) == 1 and (only := leaders.pop()) in ids:
                return ids[only]
            await asyncio.sleep(POLL_S)
        raise Broken(f"the members of etcd did not agree on a leader in {START_TIMEOUT_S:g} s")

    def _status(self, name: str) -> dict[str, Any] | None:
        return self.call(name, "/v3/maintenance/status", {})

    def call(self, name: str, path: str, document: Mapping[str, Any]) -> dict[str, Any] | None:
        """Send a blocking request to a member. Return the JSON response, or None on failure."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.ports[name]}{path}", data=_json(document)
        )
        try:
            with urllib.request.urlopen(request, timeout=CALL_TIMEOUT_S) as response:
                return dict(json.load(response))
        except (OSError, ValueError):
            return None

    def put(self, name: str, key: str, value: bytes) -> bool:
        """Send a blocking write to a member and return whether it was acknowledged."""
        return self.call(name, PUT, _pair(key, value)) is not None

    def _log(self, name: str) -> Path:
        return self._directory / f"{name}.log"


def _json(document: Mapping[str, Any]) -> bytes:
    return json.dumps(document).encode()


def _pair(key: str, value: bytes) -> dict[str, str]:
    return {"key": _base64(key.encode()), "value": _base64(value)}


def _base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()
