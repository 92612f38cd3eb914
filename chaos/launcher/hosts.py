"""Hosts on one machine, each with its own address, name, ``/etc/hosts``, processes, temporary folder and shared memory."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from chaos.cluster import CannotStart
from chaos.launcher.scripts import nvidia_smi
from chaos.network import Network
from chaos.processes import NODE, Process, marked
from distroml.common.host.process_tree import state_of

TEMPORARY, SHARED_MEMORY = "var/tmp", "dev/shm"
BOOT_TIMEOUT_S = 30.0
POLL_S = 0.02
_OF_TORCH = "torchinductor_"
_BOOT = f"""
set -e
echo "$1" > /proc/sys/kernel/hostname
mount --bind "$2/hosts" /etc/hosts
if [ -e /etc/resolv.conf ]; then mount --bind "$2/resolv.conf" /etc/resolv.conf; fi
mount -t tmpfs tmpfs /{TEMPORARY}
mount -t tmpfs tmpfs /{SHARED_MEMORY}
: > "$2/booted"
while :; do sleep 1000 & wait; done
"""
"""The first process of a host. Its ``wait`` reaps orphans, and its death ends all others."""


class Machine:
    """A host from its boot to its end.

    Args:
        name: unique in a play, unlike ``hostname``.
        port: the host's name in the network, which determines its address.
    """

    def __init__(
        self, name: str, hostname: str, port: str, network: Network, folder: Path, home: Path
    ) -> None:
        self.name, self.hostname, self.port, self.home = name, hostname, port, home
        self.address = network.addresses[port]
        self.folder = folder / name
        self._network = network
        self._holder: subprocess.Popen[bytes] | None = None
        self._init = 0

    async def boot(self, environ: Mapping[str, str]) -> None:
        """Create the namespaces.

        Raises:
            CannotStart: this machine does not allow them.
        """
        (self.folder / "bin").mkdir(parents=True)
        self.home.mkdir(parents=True, exist_ok=True)
        (self.folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        self.resolve({})
        unshare = ["unshare", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
        boot = ["sh", "-c", _BOOT, "boot", self.hostname, str(self.folder)]
        log = self.folder / "boot.log"
        self._holder = _spawn([*self._network.inside(self.port), *unshare, *boot], environ, log)
        for _ in range(round(BOOT_TIMEOUT_S / POLL_S)):
            if (self.folder / "booted").exists():
                holder = self._holder.pid
                self._init = next(p.pid for p in marked(self._network.mark) if p.parent == holder)
                return await self.plug(True)
            if self._holder.poll() is not None:
                break
            await asyncio.sleep(POLL_S)
        raise CannotStart(f"host {self.name} does not boot: {log.read_text().strip()}")

    def resolve(self, addresses: Mapping[str, str]) -> None:
        """Let these names resolve on this host, and its own name."""
        known = {"localhost": "127.0.0.1", **addresses, self.hostname: self.address}
        names = sorted(
            known, key=lambda name: name != self.hostname
        )  # the first is the canonical one
        text = "".join(f"{known[name]} {name}\n" for name in names)
        path = self.folder / "hosts"
        path.touch()
        with path.open(
            "r+"
        ) as file:  # one write to the mounted inode, so that no lookup finds it empty
            file.write(text.ljust(1024, "\n"))

    def add_gpus(self, count: int, lost_file: Path) -> None:
        words = [sys.executable, "-IS", nvidia_smi.__file__, lost_file, self.address, count]
        path = self.folder / "bin" / "nvidia-smi"
        path.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, words))} "$@"\n')
        path.chmod(0o755)

    def start(
        self, command: Sequence[str], environ: Mapping[str, str], work: Path, log: Path
    ) -> subprocess.Popen[bytes]:
        """Start a command on this host, and return a process that exits with its status."""
        own = {
            "HOME": str(self.home),
            "TMPDIR": f"/{TEMPORARY}",
            "PATH": f"{self.folder / 'bin'}:{environ['PATH']}",
        }
        enter = ["nsenter", f"--target={self._init}", "--net", "--uts", "--ipc", "--mount", "--pid"]
        # nsenter stops when its child does, and may miss the continuation. So its child is a shell that no fault touches.
        shell = ["sh", "-c", '"$@"; exit $?', "sh"]
        marking = ["env", f"--chdir={work}", f"{NODE}={self.name}"]
        return _spawn([*enter, *shell, *marking, *command], {**environ, **own}, log)

    def signal_command(self, started: subprocess.Popen[bytes], number: int) -> None:
        """Signal the first process of a command."""
        processes = list(marked(self._network.mark))
        shells = {process.pid for process in processes if process.parent == started.pid}
        for process in processes:
            if process.parent in shells:
                process.signal(number)

    def processes(self) -> list[Process]:
        """Return the commands' processes, parents first."""
        found = [process for process in marked(self._network.mark) if process.node == self.name]
        return sorted(found, key=lambda process: (process.started, process.pid))

    def process(self, pid: int) -> Process | None:
        """Return the process that has this pid on this host."""
        for process in self.processes():
            with contextlib.suppress(OSError):
                status = Path(f"/proc/{process.pid}/status").read_text()
                if f"NSpid:\t{process.pid}\t{pid}\n" in status:
                    return process
        return None

    def pause(self) -> list[Process]:
        """Stop all processes and return them, children first. A rank that DistroML has suspended is not among them."""
        stopped: dict[int, Process] = {}
        while running := [
            process
            for process in self.processes()
            if process.pid not in stopped and state_of(process.pid) != "T"
        ]:
            for process in running:
                process.signal(signal.SIGSTOP)
                stopped[process.pid] = process
        return list(reversed(stopped.values()))

    async def plug(self, plugged: bool) -> None:
        await self._network.plug(self.port, plugged)

    async def kill(self) -> None:
        """Kill all processes at once, and wait until their connections are closed."""
        if self._holder is not None:
            self._holder.kill()
            self._holder.wait()
        async with asyncio.timeout(BOOT_TIMEOUT_S):
            while self.processes():  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    def files(self, pattern: str) -> list[Path]:
        """Return the paths under which the harness reaches the host's own files."""
        with contextlib.suppress(OSError):
            return sorted(Path(f"/proc/{self._init}/root").glob(pattern))
        return []

    def leftovers(self) -> list[str]:
        """Describe the processes, temporary files and shared memory that exist, except for torch's cache."""
        return [f"process {process.name}" for process in self.processes()] + [
            f"/{folder}/{path.name}"
            for folder in (TEMPORARY, SHARED_MEMORY)
            for path in self.files(f"{folder}/*")
            if not path.name.startswith(_OF_TORCH)
        ]


def _spawn(
    command: Sequence[str], environ: Mapping[str, str], log: Path
) -> subprocess.Popen[bytes]:
    with log.open("ab") as file:
        return subprocess.Popen(
            command,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
