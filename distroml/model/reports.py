"""The level-triggered reports that agents send about their node and its workers.

A ``NodeReport`` holds the *complete* state of one agent. It is sent to the peers with every heartbeat and immediately
after a change. A lost or repeated report therefore does no harm, and a new leader is up to date once each agent has
reported. Reports never enter the log.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Iterable
from enum import StrEnum

from msgspec import Struct

from distroml.errors import CheckpointAway, CorruptCheckpoint, StoreError
from distroml.model import FailureKind, PlatformUse, levels
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.ends import EndEvidence
from distroml.model.jobs.evidence.replicas import Comparisons
from distroml.model.jobs.evidence.sentences import code_in
from distroml.model.jobs.health import Anomaly
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import ScriptFact, SpareFact
from distroml.model.nodes.gpus import GpuReadings
from distroml.model.nodes.inventory import Inventory
from distroml.model.nodes.loose_files import DiskSearch

MISCONFIGURED_EXIT = 78
"""The exit code (``EX_CONFIG`` of sysexits.h) with which a script signals that a restart would fail too."""
INSTALLED_OVER = "DistroML was replaced by another version; restart the node"
"""``NodeReport.broken`` of a node that awaits its restart. Leaders of all versions compare this text."""
CRASHES = frozenset({signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE})
"""The signals that a process brings upon itself."""
KILLS = frozenset({signal.SIGKILL, signal.SIGTERM, signal.SIGHUP})
"""The signals that come from outside."""
_SHELL_OFFSET = 128
"""The offset that a shell adds to a fatal signal's number to form its own exit code."""
_LOADER_WORKER = re.compile(r"DataLoader worker \(pid (\d+)\) is killed by signal: ([A-Za-z -]+)")


class WorkerPhase(StrEnum):
    """The lifecycle phase of a worker process. The phases are listed in their usual order."""

    SPAWNING = "SPAWNING"
    SPARE = "SPARE"
    """Prepared, without a rank."""
    CONNECTING = "CONNECTING"
    RESTORING = "RESTORING"
    TRAINING = "TRAINING"
    PARKED = "PARKED"
    """The worker has left a finished generation and holds its state, if any, for the next one."""
    FINISHING = "FINISHING"
    FINISHED = "FINISHED"
    FAILED = "FAILED"
    EXITED = "EXITED"


class DataCursor(Struct, frozen=True, gc=False):
    """The position in the data at a step boundary: ``batch`` is the next batch of ``epoch`` to consume."""

    epoch: int
    batch: int


class ShardFact(Struct, frozen=True, gc=False, kw_only=True):
    """A report that one rank's shard of a checkpoint is durable in the store."""

    step: int
    cursor: DataCursor
    rank: int
    file: str
    """Name within the checkpoint's directory."""
    size_bytes: int
    sha256: str
    """SHA-256 of its header, which has the hashes of all that follows
    (``checkpoint.shard_file``)."""
    save_request: int = 0
    """The newest request for a checkpoint that the ranks had agreed on by then."""
    finite: bool | None = None
    """Whether this shard's values are finite; see ``Checkpoint.finite``."""
    audited: bool = False
    """Whether the rank was auditing steps; see ``Checkpoint.audited``."""


class WorkerFailure(Struct, frozen=True, gc=False, kw_only=True):
    """An error that a worker reported before it ended."""

    kind: FailureKind
    error: str
    traceback: str
    at: float
    collateral: bool = False
    """Whether the error only resulted from another rank's failure, as a broken collective does."""
    checkpoint_step: int | None = None
    """The step of the affected checkpoint, for the failure types in ``CHECKPOINT_ERRORS``."""


CHECKPOINT_ERRORS: dict[FailureKind, type[StoreError]] = {
    FailureKind.CORRUPT_CHECKPOINT: CorruptCheckpoint,
    FailureKind.CHECKPOINT_AWAY: CheckpointAway,
}
"""Errors that mean that this rank cannot start from a checkpoint."""


def kind_of(error: BaseException) -> FailureKind:
    """Classify an error of a worker, or of its agent on its behalf."""
    kinds = (kind for kind, raised in CHECKPOINT_ERRORS.items() if isinstance(error, raised))
    return next(kinds, FailureKind.ERROR)


class Marks(Struct, frozen=True, gc=False, kw_only=True):
    """The Unix times at which a worker passed each stage of recovery in its current generation."""

    left_at: float | None = None
    """When the worker left the previous generation's collectives, or None for a new process."""
    met_at: float | None = None
    """When the worker was connected to all ranks."""
    restored_at: float | None = None
    """When the worker had restored the state of the resume step."""
    stepped_at: float | None = None
    """When the worker completed its first step."""
    resume_step: int | None = None
    """The step from which the worker resumed, known once the state is restored."""
    source: str = ""
    """Where the state came from: ``rank 2``, ``checkpoint of step 40`` or ``scratch``."""
    holds_state: bool = False
    """Whether the worker's script recovers in place and has the state that a newcomer needs."""
    has_survived: bool = False
    """Whether the script's process survived from the previous generation."""


class StepTiming(Struct, frozen=True, gc=False, kw_only=True):
    """A breakdown of a rank's step time in seconds, as moving averages over its recent steps."""

    step_s: float
    data_s: float
    """Time spent loading samples."""
    compute_s: float
    """Time spent in the forward pass, backward pass and optimizer."""
    communication_s: float
    """Time spent in collectives, excluding the wait for late ranks."""
    idle_s: float
    """Time spent waiting for slower ranks, excluding checkpoint copies and evaluation."""
    slowest_s: float = 0.0
    """The duration of the slowest recent step, on which hang detection is based."""
    bytes_sent: int | None = None
    """Mean bytes sent to other ranks per step in this generation, including copies for recovery. None if not counted.
    """
    bytes_uncompressed: int | None = None
    """The value that ``bytes_sent`` would have without compression."""
    data_wait_s: float | None = None
    """The part of ``data_s`` spent waiting for chunks of registered datasets, or None if there are none."""


class WorkerOutcome(Struct, frozen=True, gc=False, kw_only=True):
    """The final report of a worker that reached its last step, or stopped on request at a step boundary."""

    step: int
    epoch: int
    state_digest: str
    sample_digest: str
    """Rolling digest of the sample ids that each step consumed; equal for runs that saw the same data."""
    metrics: dict[str, float]
    stopped: bool
    ended_early: str = ""
    """The rule, such as early stopping, that ended the run before its last step; empty if none did."""
    checkpoint_step: int | None
    """The final checkpoint that it contributed to, None where checkpoints are off."""
    alone: bool = False
    """Whether the worker's script is known never to have connected to the other ranks."""
    platforms: tuple[PlatformUse, ...] = ()
    not_finite_step: int | None = None
    """The first step whose loss was NaN or infinite."""
    skipped_steps: tuple[tuple[int, int], ...] = ()


class ProgramEnd(Struct, frozen=True, gc=False, kw_only=True):
    """The report of a script that exited prematurely. Its worker stays alive and can restart it."""

    exit_code: int
    """The exit code, negative for a signal as in ``subprocess``."""
    at: float
    error: str = ""
    """Last line of its traceback; empty where it left none."""
    traceback: str = ""
    last_line: str = ""
    """The script's last line of output, if it exited with a code of its own."""
    ending: EndEvidence | None = None
    """Further evidence, or None from an older node."""
    code: CauseCode | None = None
    """Why DistroML itself has ended the script, if it has. An older node says so only in ``error``."""
    obstacle: str = ""
    """The code of the obstacle for which a recovery in place was given up."""
    stepped_at: float | None = None
    """When the script completed its last step, if it has told."""

    @property
    def given_code(self) -> CauseCode | None:
        """``code``, also from an older node."""
        return self.code or code_in(self.error)


class Standby(Struct, frozen=True, gc=False, kw_only=True):
    """The processes that a worker keeps ready to take over from its script: a plain one, and one that rehearses."""

    pid: int
    ready: bool
    """Whether the process has finished its imports."""
    memory_bytes: int = 0
    """The private memory of both processes and their descendants."""
    rehearsal_pid: int | None = None
    """The process that rehearses or is warm, if there is one."""
    is_warm: bool = False
    """Whether that process has finished its rehearsal."""
    why_no_rehearsal: str = ""
    """Why there is no such process, although the script's recovery could use one."""


class Former(Struct, frozen=True, gc=False, kw_only=True):
    """A rank's checkpoint shards from the generation that it left in a planned change.

    They may become durable only after the change.
    """

    generation: int
    rank: int
    """The worker's rank in that generation."""
    shards: tuple[ShardFact, ...] = ()
    abandoned: tuple[tuple[int, str], ...] = ()


class WorkerFact(Struct, frozen=True, gc=False, kw_only=True):
    """An agent's complete report on one worker process."""

    job_id: str
    run_id: str
    generation: int
    """The generation that the worker joined last, or 0 for a spare."""
    rank: int
    phase: WorkerPhase
    worker: int = 0
    """The id of the process within its node."""
    pid: int | None = None
    step: int = 0
    """Steps completed, those of earlier generations included."""
    epoch: int = 0
    total_steps: int | None = None
    rendezvous: dict[str, bytes] = {}
    """The keys that the worker published for its process group. They are reported until it trains."""
    shards: tuple[ShardFact, ...] = ()
    abandoned: tuple[tuple[int, str], ...] = ()
    """Checkpoint steps that it could not write, with the reason."""
    copying: tuple[int, ...] = ()
    """The checkpoint steps whose shard is durable on this node but not yet fully replicated."""
    former: Former | None = None
    failure: WorkerFailure | None = None
    outcome: WorkerOutcome | None = None
    exit_code: int | None = None
    """The exit code, negative for a signal as in ``subprocess``."""
    last_lines: tuple[str, ...] = ()
    started_at: float = 0.0
    marks: Marks = Marks()
    timing: StepTiming | None = None
    parked_at: float | None = None
    parked_reason: str = ""
    bereft: bool = False
    """Whether the worker parked because no rank had the state from which the generation should resume."""
    has_state: bool = False
    """Whether the worker reported holding a state of the run when it parked."""
    step_at: float = 0.0
    """When the agent received the worker's last step, or when training started, in the agent's Unix seconds."""
    waiting_s: float = 0.0
    """How long the worker had been in its current collective at its last report."""
    evaluating: bool = False
    """Whether the worker is evaluating or sending state between steps, which may take far longer than a step."""
    silent_s: float = 0.0
    """How long its control thread has been silent."""
    stopped_s: float = 0.0
    """How long the process has been stopped (SIGSTOP, a debugger), as its agent sees it."""
    ended_at: float | None = None
    program_pid: int | None = None
    """Process id of the script that the worker runs."""
    signs_of_life: int = 0
    """A counter that grows while the script uses CPU time or prints output, or while an adapter's state is transferred.
    """
    program_end: ProgramEnd | None = None
    """The failure of the worker's script in the current generation, if any."""
    standby: Standby | None = None
    gpu: str = ""
    """The UUID of the GPU that the worker was assigned or has claimed."""
    data_waiting_s: float = 0.0
    """How long the worker or one of its child processes has been waiting for a registered dataset."""
    data_problem: str = ""
    """Why that dataset's store is unavailable, or empty if it is only slow."""
    not_finite_step: int | None = None
    """The first step of its run whose loss was NaN or infinite."""
    anomalies: tuple[Anomaly, ...] = ()
    """The anomalies that the worker found in any generation. They are reported until its node sees them in the log."""
    script: ScriptFact | None = None
    """How the script would recover. None for an adapter, before the script starts, and from an older node."""
    state_risk: Obstacle | None = None
    """A warning that names the adapter's variables that a failure would lose."""
    ending: EndEvidence | None = None
    """What the kernel tells about the worker's own process, if SIGKILL has ended it."""
    spare: SpareFact | None = None

    def former_of(self, generation: int | None) -> Former | None:
        """Return the record of the shards that this worker saved in ``generation``, or None if there is none."""
        if self.generation != generation:
            known = self.former
            return known if known is not None and known.generation == generation else None
        return Former(
            generation=self.generation,
            rank=self.rank,
            shards=self.shards,
            abandoned=self.abandoned,
        )


def comparisons_of(ranks: Iterable[WorkerFact]) -> tuple[dict[int, Comparisons], int]:
    """Return the comparisons of a script's ranks, and the difference from their steps to those of the job."""
    scripts = {fact.rank: fact.script for fact in ranks if fact.script}
    offset = max(
        (script.numerics.offset for script in scripts.values() if script.numerics), default=0
    )
    return {
        rank: script.comparisons for rank, script in scripts.items() if script.comparisons
    }, offset


def first_not_finite(ranks: Iterable[WorkerFact | WorkerOutcome]) -> int | None:
    """Return the earliest step for which any of ``ranks`` reports a non-finite loss, or None."""
    return min((rank.not_finite_step for rank in ranks if rank.not_finite_step), default=None)


ALL_NODES = "*"
"""The wildcard that replaces a list of node names that would be too long."""


class Reach(Struct, frozen=True, gc=False, kw_only=True):
    """The results of the agents' advance probes of whether a node's ranks can connect to those of other nodes.

    The defaults describe a node that does not probe: it has no slots, no peers, or an older
    version.
    """

    doors: tuple[str, ...] = ()
    """``host:port`` of listeners at the addresses that its ranks could use."""
    word: str = ""
    """The token that probes must present; it proves to both ends whom they have reached."""
    host: str = ""
    """The address on which the node's ranks listen, or empty for the configured one."""
    settled: bool = True
    """Whether the node has probed its linked peers. It gets no ranks until then."""
    apart: tuple[str, ...] = ()
    """The nodes whose ranks cannot connect to this node's ranks, or ``ALL_NODES``."""


class DiskFact(Struct, frozen=True, gc=False, kw_only=True):
    """The file system of a directory that a node writes to."""

    use: str
    """``data`` or ``store``."""
    size_bytes: int = 0
    free_bytes: int = 0
    inodes: int = 0
    """The total number of inodes, or 0 if the file system has no fixed number."""
    free_inodes: int = 0
    trouble: str = ""
    """Why it cannot be written; empty if it can."""


class CredentialFact(Struct, frozen=True, gc=False, kw_only=True):
    """The status of a certificate or key that a node has loaded, which may differ from its current files."""

    use: str
    """``api``, ``links``, ``links_ca`` or ``cluster_key``."""
    expires_at: float | None = None
    shown: str = ""
    """For the links' CA and the cluster key, the id that this node presents and that peers must accept."""
    accepted: tuple[str, ...] = ()
    """The ids that this node accepts of its peers."""
    refused: str = ""
    """Why the current files were rejected, or empty if they are in use."""


class TooFar(Struct, frozen=True, gc=False, kw_only=True):
    """A warning that the round trip to a node's farthest voter exceeds what the node's timeouts allow."""

    voter: str
    round_trip_ms: int
    allowed_ms: int
    flags: str
    """The node flags that would accommodate this round trip, or empty if none would."""

    @property
    def problem(self) -> str:
        return f"a round trip to voter {self.voter} takes {self.round_trip_ms} ms, and its timeouts allow for {self.allowed_ms} ms"

    @property
    def advice(self) -> str:
        what = f"Restart all nodes with {self.flags}" if self.flags else "Move them closer together"
        return f"{what}; see docs/cluster/deploy.md."


class Condition(Struct, frozen=True, gc=False, kw_only=True):
    """A node's self-diagnosis, for metrics and ``distroml doctor``."""

    disks: tuple[DiskFact, ...] = ()
    credentials: tuple[CredentialFact, ...] = ()
    clock_set_s: float = 0.0
    """How far the host's clock is ahead of the clock behind ``NodeReport.at``, which is never adjusted."""
    unlinked: tuple[str, ...] = ()
    """Peers with which it has no link."""
    too_far: TooFar | None = None
    awaits: str = ""
    """The condition that must be met before the node's vote counts. Empty if it already counts, and on a learner."""
    snapshot_error: str = ""
    copies_missing: int = 0
    files_lost: int = 0
    """The numbers of missing replicas and lost files among checkpoints, code and scripts' files.

    Only the leader counts them.
    """
    search: DiskSearch | None = None
    """The last search for loose files, or None from an older node, which does not search."""
    replaced_files: str = ""
    """What has happened to DistroML's own files since the node started; empty if nothing has."""


class NodeReport(Struct, frozen=True, gc=False, kw_only=True):
    """The heartbeat of an agent."""

    node: str
    incarnation: int
    sequence: int
    at: float
    slots: int
    workers: tuple[WorkerFact, ...] = ()
    applied_index: int = 0
    draining: bool = False
    notice_s: float | None = None
    """Seconds until the ranks must have left because the host is being terminated, or None without such a notice."""
    ready: bool = True
    """Whether the node's warm forkserver is up."""
    unfit: str = ""
    """The reason why the node cannot start workers, such as a missing package; empty if none is known."""
    unfit_for_adapters: str = ""
    """Why adapters cannot use the node's torch. Scripts, and jobs with their own stack, still run there."""
    torch_warning: str = ""
    """Why some jobs may fail with the torch that is installed there; empty if no problem is known."""
    workers_since: int = 0
    """The earlier incarnation whose agent spawned workers that still run, or 0 if there are none."""
    memory_bytes: int = 0
    """How much of the node's allowed memory is in use, by any process."""
    cpu_percent: float = 0.0
    """Used share of the CPU time that the node may use; 100 is all of it."""
    memory_limit_bytes: int = 0
    """The memory that the node may use; 0 from an older node."""
    cpus: float = 0.0
    """The CPU time that the node may use, in CPUs; 0 from an older node."""
    version: str = ""
    """The program's version; empty from an older node."""
    worker_protocol: int = 1
    """The workers' protocol version (``control.protocol``). Version 1 did not report this field."""
    level: int = levels.FIRST
    """The newest level that the program knows."""
    state_digest: tuple[int, str] = (0, "")
    """A log index that all nodes choose identically, and this node's state digest there (``consensus.divergence``)."""
    reach: Reach = Reach()
    data_cache_bytes: int = 0
    """The budget of its cache of datasets; 0 from an older node."""
    broken: str = ""
    """The reason why the node gets no new ranks, such as a full disk. Its current ranks continue."""
    condition: Condition | None = None
    """The node's self-diagnosis, or None from an older node."""
    inventory: Inventory = Inventory()
    gpus: GpuReadings | None = None
    """The latest GPU readings, or None from a node without ``nvidia-smi`` or an older node."""
    wants_reports: bool = True
    """Whether a learner asks the voters for the reports of all other learners."""
    known_keys: tuple[tuple[str, int, int], ...] = ()
    """The number of rendezvous keys that the node has of each generation, as (run id, generation, number)."""

    @property
    def fullest_disk(self) -> DiskFact | None:
        """The disk with the smallest free fraction, among those whose size is known."""
        disks = (disk for disk in self.condition.disks if disk.size_bytes) if self.condition else ()
        return min(disks, key=lambda disk: disk.free_bytes / disk.size_bytes, default=None)


def is_peer_connection_error(error: str) -> bool:
    """Return whether ``error`` is a connection error of the type that a peer's exit causes."""
    pattern = (
        r"connection (was )?(closed|reset|refused|aborted)|closed by peer|broken pipe|socket closed"
    )
    return re.search(pattern, error, re.IGNORECASE) is not None


def fatal_signal(exit_code: int) -> signal.Signals | None:
    """Return the signal that an exit code stands for, also if a shell has passed on a crash or a kill."""
    if exit_code > 0:
        return next((sent for sent in CRASHES | KILLS if sent + _SHELL_OFFSET == exit_code), None)
    return next((number for number in signal.Signals if number == -exit_code), None)


def killed_loader_worker(error: str) -> tuple[int, signal.Signals] | None:
    """Return the pid and the fatal signal of the DataLoader worker that one of torch's errors names, if any."""
    if match := _LOADER_WORKER.search(error):
        for number in CRASHES | KILLS:
            if signal.strsignal(number) == match[2].strip():
                return int(match[1]), number
    return None


def has_lost_child(end: ProgramEnd) -> bool:
    """Return whether a script has failed because its DataLoader worker was killed, or another child for memory."""
    ending = end.ending or EndEvidence()
    texts = (end.error, end.traceback, ending.raised.traceback if ending.raised else "")
    loader = killed_loader_worker("\n".join(texts))
    return loader[1] in KILLS if loader else ending.kill is not None
