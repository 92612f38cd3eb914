"""Groups of workers that others start (Slurm, Kubernetes, torchrun), as the replicated state has them.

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
"""In one project."""
MAX_RANKS: Final = 8192
"""In all groups of one project."""
MAX_VALUE_BYTES: Final = 8 * 1024
MAX_ROUND_BYTES: Final = 128 * 1024
"""Of the values that are gathered in one round; each rank has an equal part."""
MAX_STEP: Final = 10**12 - 1
HEARTBEAT_TIMEOUT_S: Final = 30.0
KEEP_IDLE_S: Final = 24 * 3600.0
KEEP_IDLE_WITH_CHECKPOINT_S: Final = 90 * 24 * 3600.0

Rule = Literal["first", "gather", "min", "max"]
"""How an agreement makes one value of those that the ranks propose."""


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
    """The session before it, whose registration may still be on its way a second time."""


class Round(Struct, frozen=True, gc=False, kw_only=True):
    """One barrier or agreement."""

    name: str
    rule: Rule | None
    """None: a barrier."""
    values: dict[int, str] = {}
    """JSON by rank, in the order of arrival; empty texts where the value does not count."""
    result: str = "null"
    """JSON, once all have arrived."""


class RankFile(Struct, frozen=True, gc=False, kw_only=True):
    """What one rank has made durable. Nodes never open it."""

    path: str
    sha256: str
    size_bytes: int


class GroupCheckpoint(Struct, frozen=True, gc=False, kw_only=True):
    """The files of one step, by rank."""

    step: int
    files: dict[int, RankFile] = {}


class WorkerGroup(Struct, frozen=True, gc=False, kw_only=True):
    """The workers that train one thing together, through all their restarts."""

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
    """This generation has completed a round or a checkpoint, so a newcomer could not catch up with it."""
    rounds: int = 0
    """Completed in this generation; also the number of the next."""
    open_round: Round | None = None
    last_round: Round | None = None
    saving: GroupCheckpoint | None = None
    checkpoint: GroupCheckpoint | None = None
    """The newest that all ranks have reported."""
    previous_checkpoint: GroupCheckpoint | None = None
    """The one before it, to go back to if a file of the newest is damaged."""
    revision: int = 0
    """Grows with each change that waiting workers have to hear of; a single arrival is none."""
    changed_at: float = 0.0

    @property
    def idle(self) -> bool:
        """Whether no worker lives."""
        return all(one.status is not WorkerStatus.ALIVE for one in self.workers.values())

    def missing(self, arrived: Container[int]) -> list[int]:
        """The ranks that are waited for: those that have not registered, or else those that have not arrived."""
        return list(self.vacant or (rank for rank in range(self.world_size) if rank not in arrived))


WorkerGroups = dict[str, dict[str, WorkerGroup]]
"""By project and name."""


def name_ranks(ranks: Sequence[int]) -> str:
    """Ascending ranks for people, such as ``rank 3`` or ``ranks 1, 4-7``."""
    runs = [
        [rank for _, rank in run] for _, run in groupby(enumerate(ranks), lambda at: at[1] - at[0])
    ]
    named = ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
    return f"rank {named}" if len(ranks) == 1 else f"ranks {named}"
