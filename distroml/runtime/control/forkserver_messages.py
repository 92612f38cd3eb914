"""Messages between an agent and its forkserver, framed as in ``messages``.

The forkserver inherits one end of a Unix socket pair. EOF without ``Close`` means that the agent died. The forkserver
then waits on its own Unix socket for a new agent, reports the workers that are running or have exited, and sends
``Ready``. If no agent connects in time, it kills every worker's process group and exits.
"""

from __future__ import annotations

from msgspec import Struct

from distroml.runtime.control.messages import WorkerPlan


class Spawn(Struct, frozen=True, tag=True, kw_only=True):
    """agent -> forkserver: fork a worker with this plan; ``env`` is added to its environment."""

    plan: WorkerPlan
    env: dict[str, str] = {}
    sealed: str = ""
    """The path of a file with the real message, which only the new process reads.

    This keeps its contents out of the forkserver's memory, which later workers inherit.
    """
    needs_starter: bool = False
    """Whether the worker needs a separate forkserver for the job's Python environment (``worker.startup.stacks``)."""


class Close(Struct, frozen=True, tag=True, kw_only=True):
    """agent -> forkserver: kill all workers and exit. This message works across all versions."""


class Ready(Struct, frozen=True, tag=True, kw_only=True):
    """forkserver -> agent: everything is imported; spawns sent earlier were queued, not lost."""

    pid: int
    level: int = 3
    """The newest cluster level whose job specs the forkserver can read (``distroml.model.levels``)."""
    isolation: str = ""
    """A fingerprint of the workers' isolation settings, or "" if they are not isolated."""
    torch_warning: str = ""
    """A warning, with a fix, if torch is an untested release or is missing private APIs that we use."""
    without_torch: str = ""
    """The reason why the modules that adapters need were not imported, or "" if they were."""


class Unfit(Struct, frozen=True, tag=True, kw_only=True):
    """forkserver -> agent: required imports failed, so it exits instead of sending ``Ready``."""

    reason: str


class Spawned(Struct, frozen=True, tag=True, kw_only=True):
    """forkserver -> agent: a worker has started as the leader of process group ``pid``."""

    run_id: str
    worker: int
    pid: int


class Running(Struct, frozen=True, tag=True, kw_only=True):
    """forkserver -> restarted agent: a worker spawned for an earlier agent is still running."""

    job_id: str
    run_id: str
    worker: int
    pid: int
    log_path: str


class SpawnFailed(Struct, frozen=True, tag=True, kw_only=True):
    """forkserver -> agent: the worker's process could not be created."""

    run_id: str
    worker: int
    reason: str


class Exited(Struct, frozen=True, tag=True, kw_only=True):
    """forkserver -> agent: a worker ended and was reaped; always after its ``Spawned`` or ``Running``."""

    pid: int
    status: int
    """The exit code, or the negated signal number, as in ``subprocess``."""


FromForkserver = Ready | Unfit | Spawned | Running | SpawnFailed | Exited
