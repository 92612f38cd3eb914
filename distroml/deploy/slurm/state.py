"""The layout of the state directory, and exclusive access to it by one allocation at a time.

Shared file systems are often mounted with host-local locks. So an allocation also atomically creates a numbered claim,
after Slurm has confirmed that the previous claim's holder is gone.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.host.slurm import Allocation
from distroml.errors import UNDECODABLE, ConfigError, Conflict
from distroml.security.certificates import write_new

COMPLETING_LIMIT_S: Final = 300.0
"""How long to wait for Slurm to end the processes of the last allocation."""
COMPLETING_POLL_S: Final = 2.0

LiveState = Callable[[str], str | None]


class Handover(Struct, frozen=True, kw_only=True):
    """The record that tells the next allocation which jobs to resume."""

    slurm_job_id: str = ""
    job_id: str = ""
    """The id of the DistroML job that the Slurm job ``slurm_job_id`` runs."""
    paused: frozenset[str] = frozenset()
    """Jobs that were paused because the allocation ended, and not by their owner."""


class StateDirectory:
    """The shared directory of node data, logs, keys and results, which outlasts allocations."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.nodes = root / "nodes"
        self.logs = root / "logs"
        self.pki = root / "pki"
        self.results = root / "results"
        self.credentials = root / "credentials.json"
        self._claims = root / "slurm-claims"
        self._handover = root / "handover.json"

    @contextlib.contextmanager
    def held_by(self, allocation: Allocation, live_state: LiveState) -> Iterator[None]:
        """Create the directory if it is new, and hold it exclusively for ``allocation``.

        Args:
            live_state: returns a Slurm job's state if the job may still have processes, else None.

        Raises:
            Conflict: another allocation uses the directory.
            ConfigError: the directory is inaccessible, cannot be locked, or holds unrelated files.
        """
        with contextlib.ExitStack() as stack:
            try:
                self._create()
                number = self._next_claim(allocation, live_state)
                lock = stack.enter_context((self._claims / "lock").open("ab"))
                self._claim(number, allocation, lock.fileno())
            except OSError as error:
                raise ConfigError(
                    f"The state directory {self.root} cannot be used: {error.strerror}. It must be "
                    "yours, on a file system that all hosts share and that supports flock."
                ) from None
            yield

    def handover(self) -> Handover:
        """Read the handover record, which is empty at first. Raise ConfigError if it is damaged."""
        try:
            return decode_json(self._handover.read_bytes(), type=Handover)
        except FileNotFoundError:
            return Handover()
        except UNDECODABLE:
            raise ConfigError(
                f"{self._handover} is damaged; delete it. 'distroml resume' continues jobs that then stay paused."
            ) from None

    def hand_over(self, handover: Handover) -> None:
        """Write the record that tells the next allocation which jobs to resume."""
        write_new(self._handover, msgspec.json.encode(handover), mode=0o600, force=True)

    def _create(self) -> None:
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        if any(self.root.iterdir()) and not self._claims.exists():
            raise ConfigError(
                f"{self.root} has other files; name a new or empty directory as the state directory."
            )
        self.root.chmod(0o700)
        for folder in (self._claims, self.nodes, self.logs):
            folder.mkdir(exist_ok=True)
        (self.root / ".gitignore").write_text("*\n")

    def _next_claim(self, allocation: Allocation, live_state: LiveState) -> int:
        """Return the next claim number. Raise Conflict if another Slurm job may still hold the last."""
        last = max(map(int, filter(str.isdecimal, os.listdir(self._claims))), default=0)
        if not last:
            return 1
        cluster, _, job_id = os.readlink(self._claims / str(last)).rpartition(":")
        if cluster != allocation.cluster:
            raise Conflict(
                f"{self.root} was last used by job {job_id} of another Slurm cluster, '{cluster}'. "
                f"If that job has ended, delete the files in {self._claims}."
            )
        deadline = time.monotonic() + COMPLETING_LIMIT_S
        while job_id != allocation.job_id and (state := live_state(job_id)):
            if state != "COMPLETING" or time.monotonic() > deadline:
                raise Conflict(
                    f"{self.root} is in use by Slurm job {job_id}, which is {state}. Name another "
                    f"state directory, or wait for it with 'sbatch --dependency=afterany:{job_id}'."
                )
            time.sleep(COMPLETING_POLL_S)
        return last + 1

    def _claim(self, number: int, allocation: Allocation, lock: int) -> None:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Creating a symlink sets its name and content atomically, even on NFS.
            (self._claims / str(number)).symlink_to(f"{allocation.cluster}:{allocation.job_id}")
        except (BlockingIOError, FileExistsError):
            raise Conflict(
                f"{self.root} is in use by another 'distroml slurm'. Run it once, without srun, "
                "or name another state directory."
            ) from None
