"""Direct access to the hosts of the local provider, independent of the cluster."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from chaos.under_test import provider
from distroml.common.files import try_lock
from distroml.local_cluster import LocalNode
from distroml.model.nodes.provider_calls import Call, HostRequest

POOL = "burst"
POOL_PATH = f"/api/cluster/pools/{POOL}"
CALL_TIMEOUT_S = 90.0
POLL_S = 0.02


class Cloud:
    """A provider with one pool.

    Args:
        logs: the directory for the provider's calls and its nodes' logs.
        disks: the directory for the hosts' files.
        module: what the hosts run in place of ``distroml-node``.
        address: where they listen.
    """

    def __init__(
        self, logs: Path, disks: Path, module: str, flags: Sequence[str], address: str = "127.0.0.1"
    ) -> None:
        self._logs, self._disks = logs, disks
        (logs / provider.CALLS).touch()
        self.command = [sys.executable, "-m", provider.__name__, str(logs), module, address]
        self.command += [f"--directory={disks}", f"--node-flags={shlex.join(flags)}"]

    def calls(self) -> list[Call]:
        """Return all calls that the cluster has made, the oldest first."""
        lines = (self._logs / provider.CALLS).read_bytes().split(b"\n")[:-1]
        return [msgspec.json.decode(line, type=Call) for line in lines]

    def hosts(self) -> dict[str, Path]:
        """Return the data directory of each host that exists, the oldest first."""
        homes = {path.name: path for path in self._disks.glob(f"*/{POOL}/{POOL}-*")}
        requested = (host.name for call in self.calls() for host in call.hosts)
        return {name: homes[name] / "data" for name in requested if name in homes}

    def pid_of(self, name: str) -> int | None:
        """Return the pid of a host's node, or None if it is not running. A running node locks its pid file."""
        with (
            contextlib.suppress(KeyError, FileNotFoundError, ValueError),
            self.hosts()[name].with_name("node.pid").open("rb") as file,
        ):
            return None if try_lock(file.fileno()) else int(file.read())
        return None

    async def power_off(self, name: str) -> None:
        """Kill a host's node and workers. The provider still has the host and its disk."""
        async with asyncio.timeout(CALL_TIMEOUT_S):
            while pid := self.pid_of(name):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                await asyncio.sleep(POLL_S)
        if data_dir := self.hosts().get(name):
            LocalNode(data_dir.name, data_dir.parent, [], "", "").power_off()

    async def power_on(self, name: str, environ: Mapping[str, str], join: str = "") -> None:
        """Restart a host's node by repeating the call that created it. ``join`` overrides the voters to contact."""
        call, host = next(
            (c, request) for c in self.calls() for request in c.hosts if request.name == name
        )
        if join:
            host = replace(host, environment=host.environment | {"DISTROML_JOIN": join})
        await self._call(replace(call, hosts=(host,)), environ)

    async def terminate_all(self, environ: Mapping[str, str]) -> None:
        """Stop the nodes of the remaining hosts gracefully and delete their disks."""
        if hosts := tuple(HostRequest(name=name) for name in self.hosts()):
            await self._call(replace(self.calls()[0], action="terminate", hosts=hosts), environ)

    async def _call(self, call: Call, environ: Mapping[str, str]) -> None:
        await asyncio.to_thread(
            subprocess.run,
            [*self.command, call.action],
            input=msgspec.json.encode(call),
            stdout=subprocess.DEVNULL,
            env={**environ, provider.BY_HARNESS: "1"},
            check=True,
            timeout=CALL_TIMEOUT_S,
        )

    def lose_answers(self, fault: int) -> Path:
        """Make all calls fail after they have taken effect, until the returned file is deleted."""
        marker = self._logs / f"{provider.ANSWERS_LOST}-{fault}"
        marker.touch()
        return marker
