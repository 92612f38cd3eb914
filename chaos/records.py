"""The typed records of a run's history, from which all checks and reports are derived.

``history.jsonl`` in the run directory has one record per line, in the order of writing. Each component records what it
observes. ``at_s`` counts from the start of the run on a single monotonic clock, so all records can be compared.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from chaos.under_test.failpoints import Hurts

COUNTS = "counts"
"""The checker which finds that a run proves nothing, as when its fault has not struck."""


class Outcome(StrEnum):
    """The outcome of an operation, as far as the client knows."""

    OK = "ok"
    FAILED = "failed"
    """The operation definitely had no effect."""
    UNKNOWN = "unknown"
    """The operation may have taken effect, or may still do so."""


class Began(Struct, frozen=True, kw_only=True, tag="began"):
    """The first record of a run, with the parameters needed to replay it."""

    at_s: float
    seed: int
    duration_s: float
    nodes: int
    faults: tuple[str, ...]
    """The fault kinds that were enabled."""
    mutant: str | None = None
    versions: dict[str, str] = {}


class FaultBegan(Struct, frozen=True, kw_only=True, tag="fault"):
    """The injection of a fault."""

    at_s: float
    fault: int
    """The fault's number within the run, starting at 0."""
    kind: str
    """The fault kind, as listed by ``python -m chaos list-faults``."""
    family: str
    """The fault's ``kinds.Family``, such as "process" or "network"."""
    nodes: tuple[str, ...]
    """The affected nodes."""
    detail: dict[str, Any]
    """The fault's parameters and resolved targets (pids, job, leader, file)."""
    during: str = ""
    """The phase that the fault waited for, if any: recovery, commit, election or save."""


class FaultEnded(Struct, frozen=True, kw_only=True, tag="fault_ended"):
    """The end of a fault, which was healed or needed no healing."""

    at_s: float
    fault: int
    note: str = ""


class Operation(Struct, frozen=True, kw_only=True, tag="operation"):
    """One client request, recorded when it returns or is abandoned."""

    invoked_s: float
    at_s: float
    """The time at which the request returned or was abandoned."""
    client: str
    node: str
    """The node that the request was sent to."""
    kind: str
    """The request type: submit, cancel, stop, read_job, read_jobs, read_checkpoints, read_files or checkpoint_now."""
    linearizable: bool = False
    outcome: Outcome
    job_id: str | None = None
    key: str | None = None
    """The idempotency key of a write, shared by all its attempts."""
    log_index: int | None = None
    """The log index of the state in the response, or of the entry that the write created."""
    status: int | None = None
    """The HTTP status."""
    result: dict[str, Any] = {}
    """The response fields that the checkers need, such as state, generation, step and checkpoints."""
    error: str = ""


class Streamed(Struct, frozen=True, kw_only=True, tag="streamed"):
    """The items that one resumable stream delivered across all its connections."""

    at_s: float
    client: str
    job_id: str
    stream: str
    """The stream type: metrics, logs or events."""
    items: tuple[str, ...]
    """Each item in the order of arrival: ``generation.rank.step=loss``, ``generation.rank:time line`` (hashed), or
    ``index:what`` of an event."""
    connections: int
    ended: bool
    """Whether the explicit end event arrived."""
    reference: bool = False
    """Whether this is the uninterrupted read after the run, with which other reads are compared."""
    error: str = ""
    """The error that prevented the stream from being resumed."""


class LeaderSeen(Struct, frozen=True, kw_only=True, tag="leader"):
    """A node's claim to be the leader in a term."""

    at_s: float
    node: str
    term: int


class NodeSeen(Struct, frozen=True, kw_only=True, tag="node"):
    """A node's health report, recorded periodically and whenever a field other than the index changes."""

    at_s: float
    node: str
    answers: bool
    """Whether the node responded in time. If not, only ``reason`` is set."""
    role: str = ""
    term: int = 0
    leader: str | None = None
    applied_index: int = 0
    incarnation: int = 0
    reason: str = ""
    """The reason why the node is degraded or did not respond."""


class JobSeen(Struct, frozen=True, kw_only=True, tag="job"):
    """One node's view of a job, recorded when it changes. Step changes alone are recorded at most once a second."""

    at_s: float
    node: str
    job_id: str
    state: str
    generation: int
    step: int
    restarts: int
    log_index: int | None = None
    name: str = ""
    planned: bool = False
    """Whether the generation is a planned change, in which the previous one trains until the handover."""
    checkpoint: int | None = None
    """Step of the newest committed checkpoint."""


class EventSeen(Struct, frozen=True, kw_only=True, tag="event"):
    """A log event received from the API."""

    at_s: float
    node: str
    log_index: int
    job_id: str | None
    name: str
    data: dict[str, Any] = {}


class MemorySeen(Struct, frozen=True, kw_only=True, tag="memory"):
    """Resident memory and open files of an agent."""

    at_s: float
    node: str
    pid: int
    rss_bytes: int
    files: int
    threads: int


class Incident(Struct, frozen=True, kw_only=True, tag="incident"):
    """A recovery, or an anomaly that needed none, as read from the API after the run."""

    at_s: float
    job_id: str
    generation: int
    reason: str
    phases_ms: dict[str, float]
    """The duration of each phase by the nodes' clocks. It is empty if one of the clocks jumped."""
    total_ms: float | None
    """The total recovery time, or None if another failure interrupted the recovery or a clock jumped."""
    steps_lost: int | None
    next_generation: int | None = None
    resume_step: int | None = None
    """The number of completed steps when the next generation started."""
    highest_step: int = 0
    """The number of completed steps when the generation failed."""
    culprit: str = ""
    """The process that caused the incident by exiting or by reporting lost state, if any."""
    recovered: bool = True
    """Whether the next generation started training."""
    kind: str = ""
    blamed: str = ""
    """The node that a health check blamed."""
    ends_generation: bool = True
    rolls_back: bool = False
    step: int | None = None
    """The step in or after which an anomaly was detected."""


class Trained(Struct, frozen=True, kw_only=True, tag="trained"):
    """A worker's own record that it started computing in a generation. Only targets of silent faults write it."""

    at_s: float
    job_id: str
    generation: int
    node: str
    pid: int


class Harmed(Trained, frozen=True, kw_only=True, tag="harmed"):
    """A worker's own record that it was about to inject a silent fault into a pass."""

    fault: int
    hurts: Hurts
    step: int
    """The affected step, counted from 1."""


class JobEnded(Struct, frozen=True, kw_only=True, tag="job_ended"):
    """The final outcome of a job, read while no fault is active."""

    at_s: float
    job_id: str
    spec_name: str
    """The job's name, which determines its spec and seed. The undisturbed job of that name is the reference."""
    undisturbed: bool
    state: str
    losses: dict[int, str]
    """The exact loss of each step, as ``float.hex``."""
    samples: dict[int, str]
    """The rolling digest of the consumed sample ids, by step."""
    model_sha256: str | None
    """The digest of the weights and optimizer state, or a script's result. It is None unless the job completed."""
    checkpoints: dict[int, str] = {}
    """The verification error of each listed checkpoint by step, or "" for a valid one."""
    error: str = ""
    total_steps: int | None = None
    checkpoint_generations: dict[int, int] = {}
    """The generation that wrote each checkpoint, by step and in commit order."""
    corrupt: dict[int, str] = {}
    """The reason for each checkpoint that the cluster marked as corrupt, by step."""
    save_request: int = 0
    """The number of checkpoint requests according to the log."""
    reason: str = ""
    log_index: int | None = None


class ScriptRan(Struct, frozen=True, kw_only=True, tag="script"):
    """A script's own record of one start, collected after the run."""

    at_s: float
    """The time at which the script learned its generation."""
    until_s: float
    """The time of the last heartbeat of the script or its child."""
    job_id: str
    generation: int
    rank: int
    pid: int
    folder: str
    code: str
    """The digest of the files that the script was loaded from."""
    submitted: str
    """The digest of the submitted files."""
    save_step: int | None
    """The step of the newest save that the script found, 0 if there was none, or None if it never saves."""
    save_sha256: str
    damage: str = ""
    """A description of the damage to that save, if any."""

    @property
    def who(self) -> str:
        return f"rank {self.rank} of generation {self.generation} of job {self.job_id}"


class StateDigest(Struct, frozen=True, kw_only=True, tag="digest"):
    """The digest of a node's replicated state after the faults. Digests at the same index must be equal."""

    at_s: float
    node: str
    log_index: int
    sha256: str


class Settled(Struct, frozen=True, kw_only=True, tag="settled"):
    """The cluster's recovery times after all faults were healed."""

    at_s: float
    leader_s: float | None
    """The time until a linearizable read named a leader, or None after a timeout."""
    progress_s: dict[str, float | None]
    """The time until each active job completed a step, or None after a timeout."""


class Home(StrEnum):
    """Where the cluster promises to keep a file."""

    LOCAL = "local"
    """The file is replicated on the disks of several nodes."""
    SHARED = "shared"
    NODE = "node"
    """The file stays on the node that wrote it, which hands it over before leaving the cluster."""


class Stage(StrEnum):
    """The last stage of a result's life cycle that the cluster acknowledged."""

    SUBMITTED = "submitted"
    ENDED = "ended"
    REMOVED = "removed"
    FREED = "freed"
    UNDONE = "undone"
    """The job finished, and then a backup from before its submission was restored."""


SHARED_STORE = "store"
"""The disk name of the shared store. All other disks are named after their nodes."""


class Copy(Struct, frozen=True):
    """A place where the contents of a file were found."""

    disk: str
    path: str


class ResultFile(Struct, frozen=True, kw_only=True):
    """A file that a job writes, with the audit's findings about it."""

    job_id: str
    path: str
    home: Home
    size_bytes: int
    sha256: str
    project: str = ""
    stage: Stage = Stage.SUBMITTED
    copies: tuple[Copy, ...] = ()
    unreadable: str = ""
    """The error from reading the file through the API, if any."""
    listed_as: str = ""
    """The status of the inventory record that holds this loose file, or an empty string if none does."""

    @property
    def is_loose(self) -> bool:
        """Whether the file must be preserved although it is not among any job's files or checkpoints."""
        is_beside = self.home is Home.NODE and self.stage is Stage.ENDED
        return (is_beside or self.stage is Stage.UNDONE) and SHARED_STORE not in self.disks

    @property
    def disks(self) -> set[str]:
        return {copy.disk for copy in self.copies}

    def __str__(self) -> str:
        return f"{self.path} of {self.job_id} ({self.project}, {self.stage})"


class Audited(Struct, frozen=True, kw_only=True, tag="audited"):
    """One pool audit: the actual files and hosts, the cluster's view of them, and the expectations at that time."""

    at_s: float = 0.0
    files: tuple[ResultFile, ...] = ()
    hosts: tuple[str, ...] = ()
    """The hosts that exist at the provider."""
    done_outside: tuple[str, ...] = ()
    """The changes that a restored cluster made at the provider or in the shared store before confirmation."""

    counted: dict[str, int] = {}
    """The bytes that count against each project's quota."""
    managed: dict[str, str] = {}
    """The status and reason of each host that the pool lists as its own."""
    reported: tuple[str, ...] = ()
    """The hosts that the cluster reports as needing attention."""
    unfinished: tuple[str, ...] = ()
    """The status messages of jobs and requests that should have succeeded by now."""

    replicas: int = 1
    """How many nodes must have each file of the store ``local``."""
    unwanted: tuple[str, ...] = ()
    """The hosts that the pool has to terminate."""
    store_away: bool = False
    backed_up_lately: bool = False
    """Whether there was a recent backup with files, which postpones all deletions for two minutes."""
    restored: bool = False
    unconfirmed: bool = False
    """Whether the cluster was restored and may not yet change external resources."""


class Leftover(Struct, frozen=True, kw_only=True, tag="leftover"):
    """A resource that the run leaked."""

    at_s: float
    kind: str
    """The resource type: process, port, shared_memory, file or descriptor."""
    what: str


class Ended(Struct, frozen=True, kw_only=True, tag="ended"):
    """The last record of a run that finished normally. A history without it was interrupted."""

    at_s: float


Record = (
    Began
    | FaultBegan
    | FaultEnded
    | Operation
    | Streamed
    | LeaderSeen
    | NodeSeen
    | JobSeen
    | EventSeen
    | MemorySeen
    | Incident
    | Trained
    | Harmed
    | JobEnded
    | ScriptRan
    | StateDigest
    | Settled
    | Audited
    | Leftover
    | Ended
)


class Violation(Struct, frozen=True, kw_only=True):
    """A violation of a guarantee, found by a checker."""

    checker: str
    what: str
    """One sentence on what was expected and what happened."""
    at_s: float | None = None
    job_id: str | None = None
    evidence: tuple[str, ...] = ()
    """The history lines that demonstrate the violation."""


class Judged:
    """What the violations of a run amount to."""

    __slots__ = ()
    violations: Sequence[Violation]

    @property
    def is_broken(self) -> bool:
        return any(violation.checker != COUNTS for violation in self.violations)

    @property
    def word(self) -> str:
        return "FAILED" if self.is_broken else "INCONCLUSIVE" if self.violations else "passed"


class HistoryWriter:
    """An unbuffered writer of a run's history. Each record reaches the kernel before ``write`` returns.

    Raises:
        FileExistsError: there is a history already.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._file = (folder / "history.jsonl").open("xb", buffering=0)
        self._encoder = msgspec.json.Encoder()

    def write(self, record: Record) -> None:
        """Append a record as one line of JSON."""
        self._file.write(self._encoder.encode(record) + b"\n")

    def close(self) -> None:
        self._file.close()


def read_history(folder: Path) -> list[Record]:
    """Read all records of a run, ignoring a truncated last line.

    Raises:
        FileNotFoundError: the directory has no history.
        msgspec.ValidationError: a line is not a valid record for this version.
    """
    content = (folder / "history.jsonl").read_bytes()
    decoder = msgspec.json.Decoder(Record)
    return [decoder.decode(line) for line in content.split(b"\n")[:-1]]
