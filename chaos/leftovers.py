"""Detection and cleanup of the resources that a run leaks.

Everything that a harness creates carries its mark (pid and start time): processes in their environment, namespaces and
mounts in their names. The next run can therefore clean up after a killed harness without touching a live one.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path

from chaos import network, storage
from chaos.processes import marked, owner_lives
from chaos.records import Leftover
from distroml.runtime.control.protocol import forkserver_name
from distroml.runtime.control.sockets import data_path, socket_path

KILL_TIMEOUT_S = 5.0
POLL_S = 0.02
_SHARED_MEMORY = Path("/dev/shm")
_PROC = Path("/proc")
_MOMENTARY = (".tmp", ".partial")


async def remove_of_dead_harnesses() -> list[str]:
    """Remove the resources of harnesses that no longer run, and return the marks of those harnesses."""
    marks = network.marks_of_namespaces() | storage.marks_of_mounts()
    marks |= {process.mark for process in marked()}
    dead = sorted(mark for mark in marks if not owner_lives(mark))
    for mark in dead:
        await remove_of(mark)
    return dead


async def remove_of(mark: str) -> None:
    """Kill all processes with this mark, and remove its namespaces and mounts.

    Raises:
        TimeoutError: a process that was killed does not end.
    """
    async with asyncio.timeout(KILL_TIMEOUT_S):
        while victims := list(marked(mark)):
            for victim in victims:
                victim.kill()
            await asyncio.sleep(POLL_S)
    await network.remove_namespaces(mark)
    for path in storage.unmount(mark):
        if path.parent.name == "disks":
            shutil.rmtree(path.parent, ignore_errors=True)


class Before(frozenset[Path]):
    """The shared memory files that existed before the run."""


def before() -> Before:
    """List the shared memory files. Call this before the nodes start."""
    return Before(_shared_memory())


def look(
    mark: str, at_s: float, known: Before, data_dirs: Sequence[Path], listening: Iterable[str]
) -> list[Leftover]:
    """Find the resources that remain after all nodes have stopped.

    Args:
        data_dirs: the nodes' data directories, in which only temporary files and sockets count as leaks.
        listening: the addresses (host:port) that must no longer have a listener.
    """
    leaks = [("process", f"{p.role} of node {p.node or '?'}, pid {p.pid}") for p in marked(mark)]
    leaks += [("shared_memory", str(path)) for path in sorted(_ours(_shared_memory() - known))]
    leaks += [("file", str(path)) for data_dir in data_dirs for path in _momentary(data_dir)]
    leaks += [("port", address) for address in sorted(set(listening) & _listening())]
    return [Leftover(at_s=at_s, kind=kind, what=what) for kind, what in leaks]


def _momentary(data_dir: Path) -> list[Path]:
    """List a node's temporary files and sockets. The sockets lie elsewhere if the directory's path is long."""
    agent = socket_path(data_dir)
    sockets = {agent, data_path(agent), socket_path(data_dir, forkserver_name())}
    paths = {path for path in data_dir.rglob("*") if path.suffix in _MOMENTARY}
    return sorted(paths | {path for path in sockets if path.exists()})


def _shared_memory() -> set[Path]:
    """List shared memory entries, except the directories for project isolation, which chaos nodes never use."""
    of_others = {
        path for path in _SHARED_MEMORY.glob("distroml-" + "[0-9a-f]" * 16) if path.is_dir()
    }
    return set(_SHARED_MEMORY.glob("*")) - of_others


def _ours(paths: set[Path]) -> set[Path]:
    """Filter out files that a process has mapped. All nodes have stopped, so those belong to another program."""
    if not paths:
        return paths
    mapped = ""
    for entry in _PROC.iterdir():
        if entry.name.isdecimal():
            with contextlib.suppress(OSError):
                mapped += (entry / "maps").read_text(errors="replace")
    return {path for path in paths if str(path) not in mapped and path.exists()}


def _listening() -> set[str]:
    """Return host:port for each listening IPv4 TCP socket in this process's namespace."""
    rows = [row.split() for row in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return {_address(row[1]) for row in rows if row[3] == "0A"}


def _address(text: str) -> str:
    host, _, port = text.partition(":")
    parts = [str(byte) for byte in bytes.fromhex(host)[::-1]]
    return f"{'.'.join(parts)}:{int(port, 16)}"
