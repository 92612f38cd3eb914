"""Replicated records of worker groups that an external launcher (Slurm, Kubernetes, torchrun) starts.

A *session* is one registration of one process. A *generation* is a set of sessions that work together. Its barriers
and agreements are numbered *rounds*, which all ranks go through in the same order. No rank can be more than one round
ahead of another, so two rounds are all that is kept, however many names are used.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from enum import StrEnum
from itertools import groupby
from typing import Final, Literal

from msgspec import Struct

NAME_PATTERN: Final = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,127}\Z"
NAME_RULE: Final = "1 to 128 letters, digits, '.', '_' or '-', beginning with a letter or digit"
MAX_WORLD_SIZE: Final = 1024
MAX_GROUPS: Final = 256
"""The maximum number of groups per project."""
MAX_RANKS: Final = 8192
"""The maximum total number of ranks in a project's groups."""
MAX_VALUE_BYTES: Final = 8 * 1024
MAX_ROUND_BYTES: Final = 128 * 1024
"""The maximum total size of the values gathered in one round, divided equally among the ranks."""
MAX_STEP: Final = 10**12 - 1
HEARTBEAT_TIMEOUT_S: Final = 30.0
KEEP_IDLE_S: Final = 24 * 3600.0
KEEP_IDLE_WITH_CHECKPOINT_S: Final = 90 * 24 * 3600.0

Rule = Literal["first", "gather", "min", "max"]
"""The rule by which an agreement combines the ranks' proposed values."""


class WorkerStatus(StrEnum):
    """Whether a registered process still takes part."""

    ALIVE = "ALIVE"
    LEFT = "LEFT"
    DEAD = "DEAD"


class ExternalWorker(Struct, frozen=True, gc=False, kw_only=True):
    """The process that registered last for a rank."""

    worker_id: str
    session: str
    ip: str = ""
    port: int = 0
    heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S
    registered_by: str = ""
    status: WorkerStatus = WorkerStatus.ALIVE
    replaced: str = ""
    """The previous session of this rank, whose registration may still arrive again as a retry."""


class Round(Struct, frozen=True, gc=False, kw_only=True):
    """One barrier or agreement."""

    name: str
    rule: Rule | None
    """The rule of an agreement, or None for a barrier."""
    values: dict[int, str] = {}
    """Each rank's JSON value, in order of arrival. Values that do not affect the result are empty strings."""
    result: str = "null"
    """The result as JSON, once all ranks have arrived."""


class RankFile(Struct, frozen=True, gc=False, kw_only=True):
    """A checkpoint file that one rank has written durably. Nodes never open it."""

    path: str
    sha256: str
    size_bytes: int


class GroupCheckpoint(Struct, frozen=True, gc=False, kw_only=True):
    """A checkpoint of a worker group: the files of one step, by rank."""

    step: int
    files: dict[int, RankFile] = {}


class WorkerGroup(Struct, frozen=True, gc=False, kw_only=True):
    """The externally launched workers of one training run, across all their restarts."""

    project: str
    name: str
    world_size: int
    workers: dict[int, ExternalWorker] = {}
    generation: int = 1
    reason: str = "the group was made"
    """Why this generation began."""
    vacant: tuple[int, ...]
    """Ranks that have not registered for this generation."""
    lost: tuple[int, ...] = ()
    """Ranks of this generation that are dead or have left."""
    progressed: bool = False
    """Whether this generation has completed a barrier, agreement or checkpoint, so that none can join it."""
    rounds: int = 0
    """The number of barriers and agreements completed in this generation, which also numbers the next one."""
    open_round: Round | None = None
    last_round: Round | None = None
    saving: GroupCheckpoint | None = None
    checkpoint: GroupCheckpoint | None = None
    """The newest checkpoint that all ranks have reported."""
    previous_checkpoint: GroupCheckpoint | None = None
    """The checkpoint to fall back to if a file of the newest one is damaged."""
    revision: int = 0
    """A counter of the changes that waiting workers must be notified of. A single arrival at a round does not count."""
    changed_at: float = 0.0

    @property
    def idle(self) -> bool:
        """Whether no worker is alive."""
        return all(worker.status is not WorkerStatus.ALIVE for worker in self.workers.values())

    def missing(self, arrived: Container[int]) -> list[int]:
        """Return the ranks that the group waits for: the unregistered ones, or else those not in ``arrived``."""
        return list(self.vacant or (rank for rank in range(self.world_size) if rank not in arrived))


WorkerGroups = dict[str, dict[str, WorkerGroup]]
"""The worker groups by project and name."""


def name_ranks(ranks: Sequence[int]) -> str:
    """Format ascending ranks for a message, as in ``rank 3`` or ``ranks 1, 4-7``."""
    runs = [
        [rank for _, rank in run] for _, run in groupby(enumerate(ranks), lambda at: at[1] - at[0])
    ]
    named = ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
    return f"rank {named}" if len(ranks) == 1 else f"ranks {named}"
