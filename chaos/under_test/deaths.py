"""Crash points that kill a process just before or after a named stage of saving a checkpoint.

A test writes the point, the timing and the pid to a file. When that process reaches the point, it deletes the file and
kills itself. A node therefore crashes only once, however often it is restarted.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

VARIABLE = "CHAOS_DEATH"
"""The environment variable with the path of the request file. Without it, no crash points are installed."""


class Death(Struct, frozen=True):
    """A request for a process to crash at a named point."""

    point: str
    after: bool
    """Whether to crash after the call rather than before it."""
    pid: int


class Point(Struct, frozen=True):
    """A function of DistroML at which a process can be made to crash."""

    module: str
    name: str
    """The qualified name, such as ``Class.method``."""
    command: str = ""
    """A command type. If set, only calls with an argument that is or contains such a command count."""


AGENT_POINTS = {
    "shard told": Point(
        "distroml.runtime.checkpoint.replicas.for_workers", "WorkerReplication._take_shard"
    ),
    "copies": Point("distroml.runtime.checkpoint.replicas.replication", "Replicator.keep"),
    "copy arrives": Point("distroml.runtime.checkpoint.replicas.local", "LocalReplicas.publish"),
    "report": Point("distroml.runtime.agent.processes.local_worker", "LocalWorker.end_copying"),
    "manifest put": Point("distroml.runtime.coordinator.checkpoints.committing", "write_manifest"),
    "proposal": Point("distroml.consensus.proposer", "Proposer.propose", "CommitCheckpoint"),
    "apply": Point("distroml.consensus.machine", "apply_entry", "CommitCheckpoint"),
    "latest": Point("distroml.runtime.coordinator.checkpoints.committing", "publish_latest"),
    "retirement": Point("distroml.consensus.machine", "apply_entry", "RetireCheckpoints"),
    "delete": Point("distroml.runtime.storage.stores.file", "FileStore.delete"),
}
"""The crash points in agents, in the order in which a checkpoint passes them."""
WORKER_POINTS = {
    "snapshot": Point("distroml.runtime.training.checkpointing.checkpointer", "Checkpointer.save"),
    "shard write": Point("distroml.runtime.storage.stores.file", "_StagedFile.write"),
    "shard sync": Point("distroml.runtime.storage.stores.file", "_StagedFile.sync"),
    "shard publish": Point("distroml.runtime.storage.stores.file", "_StagedFile.publish"),
    "word of the shard": Point(
        "distroml.runtime.training.checkpointing.checkpointer", "Checkpointer._durable"
    ),
}
"""The crash points in workers."""


def ask(path: Path, death: Death) -> None:
    """Request a crash by atomically writing the request file."""
    fresh = path.with_suffix(".new")
    fresh.write_bytes(msgspec.json.encode(death))
    fresh.replace(path)


def install_if_asked(points: dict[str, Point]) -> None:
    """Install the crash points if ``VARIABLE`` is set. Call this after DistroML is imported."""
    if path := os.environ.get(VARIABLE):
        for name, point in points.items():
            _put_in(Path(path), name, point)


def _put_in(path: Path, name: str, point: Point) -> None:
    holder: Any = importlib.import_module(point.module)
    *owners, last = point.name.split(".")
    for owner in owners:
        holder = getattr(holder, owner)
    setattr(holder, last, _deadly(path, name, point, getattr(holder, last)))


def _deadly(path: Path, name: str, point: Point, call: Callable[..., Any]) -> Callable[..., Any]:
    def die_if_due(after: bool, args: tuple[Any, ...]) -> None:
        if point.command and not any(map(functools.partial(_is_of, point.command), args)):
            return
        if _is_wanted(path, Death(name, after, os.getpid())):
            path.unlink()
            os.kill(os.getpid(), signal.SIGKILL)

    return around(call, die_if_due)


def around(
    call: Callable[..., Any], passing: Callable[[bool, tuple[Any, ...]], None]
) -> Callable[..., Any]:
    """Wrap a function or coroutine function with a callback that runs before and after each call.

    Args:
        passing: the callback. It receives whether the call has finished, and the positional arguments.
    """

    @functools.wraps(call)
    def reached(*args: Any, **kwargs: Any) -> Any:
        passing(False, args)
        result = call(*args, **kwargs)
        passing(True, args)
        return result

    @functools.wraps(call)
    async def reached_in_loop(*args: Any, **kwargs: Any) -> Any:
        passing(False, args)
        result = await call(*args, **kwargs)
        passing(True, args)
        return result

    return reached_in_loop if inspect.iscoroutinefunction(call) else reached


def _is_of(command: str, argument: object) -> bool:
    return command in (type(argument).__name__, type(getattr(argument, "command", None)).__name__)


def _is_wanted(path: Path, death: Death) -> bool:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Death) == death
    except FileNotFoundError:
        return False
