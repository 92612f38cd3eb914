"""The directories that isolated workers have on a node, and the sandbox of each worker.

::

    DATA/runs/RUN/            the user's: code, files, and its copies of checkpoints and blobs
    DATA/homes/PROJECT.UID/   the user's: environments and caches
    DATA/workers/RUN/         root's: logs, which the user may read and write but not replace
    DATA/tmp/RUN/             the run's /tmp and /var/tmp
    /dev/shm/distroml-NODE/   root's: each run's /dev/shm and files of GPUs, the agent's socket, locks of GPUs, plans on their way

Root uses plain paths only where no user can write a parent.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import re
import secrets
import site
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from msgspec.structs import replace

import distroml
from distroml.common.host.isolation import mount_point
from distroml.common.host.isolation.sandbox import problem_with
from distroml.common.host.isolation.sandbox_plan import Sandbox, User
from distroml.common.host.isolation.user_directory import UserDirectory, remove_tree
from distroml.errors import InvalidSpec
from distroml.model import Job
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.workspace.isolation.gpu_files import GpuFiles
from distroml.runtime.workspace.isolation.settings import IsolationSettings
from distroml.spec.store_urls import StoreSettings

STORE, BLOBS = "store", "blobs"
"""Subdirectories of a run's directory that its workers use in place of the node's store and blobs."""
_PRIVATE, _READABLE, _STICKY = 0o700, 0o755, 0o1777
_TRIAL = ".trial"
"""The placeholder run id of trial sandboxes."""
_NCCL_DID_NOT_START = re.compile(r"nvmlDevice|ncclSystemError|unhandled system error")


def host_wide_name(node: str, data_dir: Path) -> str:
    """Return a name for this node that is unique on its host and stable across restarts.

    Nodes in containers with identical paths also get different names.
    """
    digest = hashlib.sha256(os.fsencode(f"{node}:{data_dir}")).hexdigest()
    return f"distroml-{digest[:16]}"


class Sandboxes:
    """Creates the sandboxes and directories of a node's isolated workers.

    Methods block, and raise ``OSError`` if a directory cannot be used.
    """

    def __init__(
        self, settings: IsolationSettings, *, node: str, data_dir: Path, store_dir: Path
    ) -> None:
        self.settings, self._node = settings, node
        self._data, self._store = data_dir, store_dir
        self._memory = Path("/dev/shm", host_wide_name(node, data_dir))
        self.gpu_files = GpuFiles(self._memory / "gpu-files")
        self.hiding_breaks_nccl = False
        """Whether a test sandbox showed that NVML still counts hidden GPUs, which makes NCCL fail to start."""
        self.control_path = self._memory / "control" / "agent.sock"
        """The agent's socket. It has its own directory, so that workers also see a restarted agent's socket."""

    def open(self) -> None:
        """Make the node's directories private, and create the directories that all runs share."""
        for directory in (self._data, self._store):
            directory.mkdir(parents=True, exist_ok=True)
            directory.chmod(_PRIVATE)
        _make(self._memory, _PRIVATE)
        _make(self.control_path.parent, _READABLE)
        _make(self._memory / "gpus", _STICKY)
        remove_tree(self._memory / "plans")
        _make(self._memory / "plans", _PRIVATE)

    def close(self) -> None:
        """Delete the node's directory in ``/dev/shm``. Call after all workers have exited."""
        with contextlib.suppress(OSError):
            remove_tree(self._memory)

    def problem(self) -> str:
        """Return why workers cannot be sandboxed on this node, or "" if they can."""
        projects = {user.uid: project for project, user in self.settings.users.items()}
        # ``python -m`` imports from the current directory too.
        for path in _with_parents(self._data, self._store, Path.cwd(), *_python_directories()):
            if path.exists() and (project := projects.get(path.stat().st_uid)):
                return f"{path} belongs to the user of project '{project}', whose jobs could become root through it"
        return problem_with(self._trial(), self.settings.passed_on(os.environ))

    @contextlib.contextmanager
    def trial_with_gpu(self, uuid: str) -> Iterator[Sandbox]:
        """Yield a trial sandbox that belongs to no run and can open only the GPU ``uuid``."""
        self.gpu_files.allow(_TRIAL, {uuid})
        try:
            yield replace(self._trial(), devices=self.gpu_files.for_sandbox(_TRIAL))
        finally:
            self.gpu_files.clear(_TRIAL)

    def _trial(self) -> Sandbox:
        user = next(iter(self.settings.users.values()))
        return Sandbox(user=user, home="/", hidden=self._hidden(), shown=_python_directories())

    def user_of(self, project: str) -> User:
        """Return a project's Unix user. Raises ``InvalidSpec`` if it has none on this node."""
        if project not in self.settings.users:
            raise InvalidSpec(
                f"project: node '{self._node}' has no user for project '{project}'. Ask an administrator to add "
                f"{project}=USER to its --project-users.",
                field="project",
            )
        return self.settings.users[project]

    def directory_of(self, job: Job) -> UserDirectory:
        return UserDirectory(self._data / "runs" / job.run_id, self.user_of(job.project))

    def confine(self, plan: WorkerPlan) -> WorkerPlan:
        """Create a worker's directories, and return its plan updated to use them and a sandbox."""
        user, run, log = self.user_of(plan.spec.project), Path(plan.run_dir), Path(plan.log_path)
        home = self._data / "homes" / f"{plan.spec.project}.{user.uid}"
        if run.exists() and run.stat().st_uid != user.uid:
            # The run's user has changed. Resume as on a new node; the renamed directory is deleted later.
            self._clear_temporary(plan.run_id)
            run.rename(run.with_name(f"{run.name}.{secrets.token_hex(4)}"))
        for directory in (run, home):
            directory.mkdir(_PRIVATE, parents=True, exist_ok=True)
            os.chown(directory, user.uid, user.gid)
        _make_log(log, user)
        tmp, shm = (str(_make(path, _STICKY)) for path in self._temporary(plan.run_id))
        replaced = dict.fromkeys(filter(os.path.isdir, ("/tmp", "/var/tmp")), tmp)
        replaced |= {"/dev/shm": shm, f"/tmp/distroml-gpus-{user.uid}": str(self._memory / "gpus")}
        if plan.spec.script is not None and mount_point.PARENT.is_dir():
            replaced[str(mount_point.mount_point_of(user.uid))] = str(run)
        own = map(str, (run, home, log.parent, self.control_path.parent))
        return replace(
            plan,
            store_dir=str(run / STORE),
            blob_dir=str(run / BLOBS),
            environments_dir=str(home / "environments"),
            stores=StoreSettings(),
            sandbox=Sandbox(
                user=user,
                home=str(home),
                hidden=self._hidden(),
                replaced=replaced,
                shown=(*_python_directories(), *own),
                devices=self.gpu_files.for_sandbox(plan.run_id),
            ),
        )

    def explain(self, run_id: str, error: str) -> str:
        """Append an explanation to an NCCL startup error if hiding GPUs from the run is its likely cause."""
        is_suspect = self.hiding_breaks_nccl and _NCCL_DID_NOT_START.search(error)
        if not (is_suspect and self.gpu_files.hides_any(run_id)):
            return error
        return (
            f"{error.rstrip().rstrip('.')}. NCCL also opens the GPUs that this node hides from the job: ask for all of its "
            "GPUs, or use nodes without --project-users"
        )

    def scratch_file(self) -> IO[bytes]:
        """Open an anonymous root-only file in the data directory; ``/tmp`` may be too small for a shard."""
        return tempfile.TemporaryFile(dir=self._data)

    def plan_path(self, worker: int) -> Path:
        """Return the root-only, in-memory path through which a worker receives its plan."""
        return self._memory / "plans" / str(worker)

    def clear(self, run_id: str) -> None:
        """Remove the temporary files of a run that has no workers here."""
        self._clear_temporary(run_id)
        self.gpu_files.clear(run_id)

    def _clear_temporary(self, run_id: str) -> None:
        for directory in self._temporary(run_id):
            remove_tree(directory)

    def _temporary(self, run_id: str) -> tuple[Path, Path]:
        return self._data / "tmp" / run_id, self._memory / "runs" / run_id

    def _hidden(self) -> tuple[str, ...]:
        return (*self.settings.hidden, str(self._store), str(self._data))


def _make(directory: Path, mode: int) -> Path:
    directory.mkdir(_PRIVATE, parents=True, exist_ok=True)
    status = directory.lstat()
    if status.st_uid != os.geteuid() or not stat.S_ISDIR(status.st_mode):
        raise PermissionError(errno.EPERM, f"another user has made {directory}; remove it")
    directory.chmod(mode)
    return directory


def _make_log(path: Path, user: User) -> None:
    """Create a worker's log file, writable by the user's group but owned by root.

    A file's owner can take a lease on it, which would block the agent.
    """
    _make(path.parent, _READABLE)
    path.touch()
    os.chown(path, -1, user.gid)
    path.chmod(0o660)


def _with_parents(*paths: str | Path) -> list[Path]:
    """Return ``paths`` and all their ancestors, both as written and with symlinks resolved."""
    both = (variant for path in map(Path, paths) for variant in (path, path.resolve()))
    return sorted({part for variant in both for part in (variant, *variant.parents)})


def _python_directories() -> tuple[str, ...]:
    """Return the directories of the node's interpreter and packages, which are often in root's home."""
    named = [sys.prefix, sys.base_prefix, *site.getsitepackages(), *distroml.__path__]
    named += filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    return tuple(map(os.path.abspath, named))
