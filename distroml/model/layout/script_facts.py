"""A rank's report on how its script would recover from a failure. The module ``protection`` evaluates it."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

from distroml.model.jobs.evidence.ends import Raised
from distroml.model.jobs.evidence.replicas import Comparisons
from distroml.model.jobs.evidence.warnings import Numerics, Pace
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_plan import Plan

MAX_TURNS: Final = 8
"""The number of nodes for which a spare prepares. Each costs it a process, with a context on its GPU."""


class Recovery(StrEnum):
    """The mechanism by which a script would recover from a failure."""

    UNKNOWN = "unknown"
    """The script has not completed its first step yet."""
    RESTART = "restart"
    SURVIVORS = "survivors"
    """The script recovers in place or with ``distroml.elastic``, and has the state."""
    MEMORY = "memory"
    """The script uses ``distroml.steps``, and a restart would find a memory snapshot."""


class Resumption(StrEnum):
    """The evidence on whether a script loads its save after a restart."""

    UNKNOWN = "unknown"
    NEEDS_ARGUMENT = "needs_argument"
    """The script uses Trainer and was not observed looking for a checkpoint."""
    BUILT_IN = "built_in"
    """``distroml.elastic`` loads the save for the script."""
    RESUMED = "resumed"
    FROM_ELSEWHERE = "from_elsewhere"
    """The script resumed although its working directory had no save."""
    IGNORED_SAVE = "ignored_save"


class Storing(StrEnum):
    """How far a worker whose script was stopped is with storing the state."""

    UNDER_WAY = "under_way"
    HAS_COPY = "has_copy"
    """Storing takes long, and another node has a copy of this rank's part in its memory."""
    FAILED = "failed"


class BatchKeeper(StrEnum):
    """What keeps a script's global batch on another number of ranks."""

    SCRIPT = ""
    """Nothing of DistroML's, so it stays only if the script divides its batch by the number of ranks."""
    NO_LOADER = "no_loader"
    """As ``SCRIPT``, and ``--keep-batch-of`` cannot help, since its steps read no loader."""
    ACCUMULATION = "accumulation"
    WIDTH = "width"
    """The loaders' batches are widened or narrowed, as ``--keep-batch-of`` asks."""


class Resizing(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """How a script's memory snapshot would go on with another number of ranks."""

    obstacle: Obstacle | None = None
    """Why it could not."""
    global_batch: int = 0
    """The samples in a step over all ranks, or 0 if that is unknown."""
    keeper: BatchKeeper = BatchKeeper.SCRIPT


class Writing(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The cost of writing one node's part of a script's state."""

    size_bytes: int
    took_s: float | None = None
    """The time from a request to the state on disk, if it was measured. Only ``--state-dir`` sets it and the rest."""
    grace_s: float | None = None
    step: int | None = None
    """The step of the state that was written last."""


class StoredSave(Struct, frozen=True, gc=False, array_like=True):
    """A script's save that is finished on all nodes, and committed."""

    modified_ns: int
    step: int | None


class Handover(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """What a spare must know about a rank in order to prepare for its place."""

    server: str
    """The ``KEY@HOST:PORT`` of the file server that has the rank's imports and its recording."""
    recording: int | None = None
    """The checksum of the recording against which a spare can rehearse, or None if there is none."""
    role: int = 0
    local_rank: int = 0
    """The local rank that the script was started with."""
    is_leaving: bool = False
    """Whether the rank's ``distroml-run`` has received SIGTERM, and waits for a spare."""


class Readiness(StrEnum):
    """How far a spare is with its rehearsal."""

    REHEARSING = "rehearsing"
    WARM = "warm"
    COLD = "cold"
    """The spare does not rehearse, so waiting for it gains nothing."""


class LaterRehearsal(Struct, frozen=True, gc=False, kw_only=True):
    """A further rank that a spare rehearses. One that waits for its turn counts as rehearsing."""

    rank: int
    readiness: Readiness


class SpareFact(Struct, frozen=True, gc=False, kw_only=True):
    """The ranks for whose places a script's spare prepares. It begins with ``rank``."""

    generation: int
    rank: int
    readiness: Readiness
    later: tuple[LaterRehearsal, ...] = ()
    why_cold: str = ""
    """Why the first of its rehearsals that has failed has done so."""

    @property
    def by_rank(self) -> dict[int, Readiness]:
        return {self.rank: self.readiness} | {turn.rank: turn.readiness for turn in self.later}


class ScriptFact(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """One rank's report on how its script would recover from a failure, and its evidence for warnings."""

    recovery: Recovery = Recovery.UNKNOWN
    risk: Obstacle | None = None
    """The reason why the script would restart although its job requests in-place recovery."""
    save: StoredSave | None = None
    """The newest save in the working directory of the rank's node."""
    resumption: Resumption = Resumption.UNKNOWN
    has_pieces: bool = False
    """Whether the script has state that only some ranks hold."""
    copy_every_n_steps: int = 1
    """The number of steps between the states from which survivors or a restart can resume."""
    is_interval_estimate: bool = False
    """Whether that number has yet to be measured."""
    rereading_s: int = 0
    """How long a restart from memory would read data again before its first step, or 0 if that is negligible."""
    is_restoring: bool = False
    """Whether the script may start from a memory snapshot, of which it has not made a second copy yet."""
    storing: Storing | None = None
    writing: Writing | None = None
    numerics: Numerics | None = None
    pace: Pace | None = None
    comparisons: Comparisons | None = None
    raised: Raised | None = None
    """The exception with which the script is leaving. Its exit handlers may take long."""
    has_returned: bool = False
    """Whether the script has come to its end without an error, and its interpreter is exiting."""
    appended: tuple[str, ...] = ()
    """Under ``distroml-run``, the files to which this start has appended after an earlier one."""
    is_launched: bool = False
    """Whether the script runs under ``distroml-run``, whose options differ from those of ``submit``."""
    has_state_dir: bool = False
    has_framework: bool = False
    """Whether a framework that can recover in place makes the script's steps."""
    library: str = ""
    """The installed package whose loop makes the script's steps, if one does."""
    has_loop: bool = False
    """Whether the script's own loop takes snapshots, or is meant to."""
    other_save: StoredSave | None = None
    """Under ``distroml-run``, the last file that torch has saved, wherever it is."""
    handover: Handover | None = None
    has_lost_peer: bool = False
    """Whether a connection of the script has failed, and it waits for the generation to end instead of raising that."""
    plan: Plan | None = None
    """The plan that the rank follows. Workers of release 0.5.0 report none."""
    moves_data: bool = False
    """Whether the script reads or writes much without making steps, as in a save or a download."""
    resizing: Resizing | None = None
    """None unless the run may change its number of ranks, and the script has taken a memory snapshot."""
    is_elastic: bool = False
    """Whether the script uses ``distroml.elastic``, whose survivors go on with any number of ranks."""

    @property
    def can_resize(self) -> bool:
        """Whether another number of ranks would go on from a current memory snapshot."""
        has_snapshot = self.recovery in (Recovery.MEMORY, Recovery.SURVIVORS) and not self.risk
        return has_snapshot and self.resizing is not None and self.resizing.obstacle is None
