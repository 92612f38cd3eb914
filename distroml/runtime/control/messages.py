"""The messages that an agent exchanges with each of its workers, and their framing.

A worker is forked with a ``WorkerPlan`` and connects to the agent's Unix socket; both sides then exchange
length-prefixed MessagePack frames. Imported by the agent and by the worker; imports neither asyncio nor torch.
"""

from __future__ import annotations

import struct
from types import UnionType
from typing import Generic, TypeVar

import msgspec
from msgspec import Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.common.host.isolation.sandbox_plan import Sandbox
from distroml.model import NEWEST_ARITHMETIC, Checkpoint, FailureKind, KeptFolder
from distroml.model.commands import CommitFolder
from distroml.model.datasets.dataset import PinnedDataset
from distroml.model.jobs.health import Anomaly, RunHealth
from distroml.model.jobs.job import ImagePin
from distroml.model.jobs.saved import StatePart, UnstoredKind
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import Handover, ScriptFact, SpareFact
from distroml.model.nodes.locations import Location, by_rank
from distroml.model.reports import (
    Marks,
    ProgramEnd,
    ShardFact,
    Standby,
    StepTiming,
    WorkerFailure,
    WorkerOutcome,
    WorkerPhase,
)
from distroml.runtime.control.barrier import BarrierName, BarrierValue
from distroml.spec import JobSpec
from distroml.spec.store_urls import LOCAL, StoreSettings

MAX_FRAME_BYTES = 4 * 1024 * 1024
HEADER = struct.Struct(">I")
AGENT_GRACE_S = 10.0
"""How long workers and their forkserver wait for a crashed agent to restart before they exit."""
PULSE_S = 0.5
"""A worker's control thread sends a heartbeat at least this often."""
MAX_METRIC_NAMES = 64
"""The most metric names in one record. If there are more, the first in sorted order are kept."""
MAX_METRIC_NAME_CHARS = 128


class Join(Struct, frozen=True, tag=True, kw_only=True):
    """agent -> worker: take a rank in a generation, keeping the current training state.

    The ranks determine among themselves which has the newest state. They load ``checkpoint`` only if none has a state
    that is at least as new.
    """

    generation: int
    rank: int
    local_rank: int
    world_size: int
    checkpoint: Checkpoint | None
    """The newest committed checkpoint, the same for all ranks, or None to start from scratch."""
    weights_only: bool = False
    """Whether to load only the model weights from the checkpoint and start at step 0."""
    resume_step: int = 0
    """The step that the coordinator expects some rank or the checkpoint to have reached.

    No late checkpoint commit goes beyond it. If the last holder of that state is gone, the generation ends without
    training.
    """
    at_boundary: bool = False
    """Whether this is a planned change, in which ranks switch together after a step instead of at once."""
    host: str = ""
    """The address on which the rank listens for its peers. If empty, ``WorkerPlan.host`` is used."""
    local_world_size: int = 1
    """The number of ranks on this node. Like ``node_rank`` and ``node_count``, it is only for scripts."""
    node_rank: int = 0
    """The index of this node among the generation's nodes, in rank order."""
    node_count: int = 1
    nodes: tuple[str, ...] = ()
    """The node of each rank, for adapters and scripts alike; empty if that is not known."""
    owners: tuple[int, ...] = ()
    """The rank that computes each logical shard. If empty, shards are assigned in order."""
    visible_gpus: tuple[str, ...] | None = None
    """The UUIDs of the GPUs that a script sees, or None for all of the node's.

    GPUs assigned to the job are ordered by local rank.
    """
    gpu_note: str = ""
    """A note about ``visible_gpus`` to print in the script's log."""
    locations: dict[str, Location] = {}
    """The topology location of each node, copied from ``Generation``."""
    health: RunHealth | None = None
    """The run's health record, copied from ``Generation``."""
    given_up: str = ""
    """The reason why in-place recovery was abandoned and all scripts must restart, or ""."""
    obstacle: str = ""
    """The code of that obstacle, if it has one."""
    has_kept_state: bool = False
    """Whether a script that finds no snapshot in memory can start from a stored state."""
    state_note: str = ""
    """Why it cannot use the one that there is, for the script's log."""
    may_repeat: bool = False
    """Whether a script may end the generation in order to repeat steps that have spoiled its weights."""

    @property
    def rank_locations(self) -> tuple[Location, ...]:
        """The topology location of each rank's node, indexed by rank."""
        return by_rank(self.locations, self.nodes)

    def drops_state_of(self, generation: int) -> bool:
        """Return whether a rollback has invalidated the state from an earlier ``generation``."""
        return self.health is not None and generation < self.health.valid_since

    @property
    def steps_done(self) -> int:
        """The number of this run's steps that ``checkpoint`` contains."""
        return 0 if self.checkpoint is None or self.weights_only else self.checkpoint.step


class WorkerPlan(Struct, frozen=True, kw_only=True):
    """The startup configuration of a worker process.

    A worker outlives generations, and each ``Join`` moves it to the next one.
    """

    job_id: str
    run_id: str
    worker: int
    """The worker's permanent id on its node, which is never reused within a run."""
    node: str
    host: str
    """The node's advertised host, on which ranks listen unless ``Join.host`` overrides it."""
    spec: JobSpec
    store_dir: str
    control_path: str
    """Unix socket of the agent."""
    log_path: str
    """stdout and stderr of the worker are appended here."""
    stores: StoreSettings = StoreSettings()
    """The node's settings for shared stores such as S3."""
    threads: int = 1
    join: Join | None = None
    """The worker's first rank assignment, or None for a spare, which initializes and then waits."""
    run_dir: str = ""
    """The run's directory on this node, which holds its code and its script's output."""
    blob_dir: str = ""
    """The directory of this node's blobs, which hold code and scripts' files."""
    script_dir: str = ""
    """The user's folder in which this node runs scripts; empty if each run has its own."""
    script_dir_set_aside: bool = False
    environments_dir: str = ""
    secrets_dir: str = ""
    secrets: dict[str, str] = {}
    """The values of the job's secrets that are available on this node, keyed by name."""
    cgroups: tuple[str, ...] = ()
    """The directories of the cgroups that limit the worker's resources."""
    sandbox: Sandbox | None = None
    """The sandbox to run in, or None to run as the node's user."""
    traceparent: str = ""
    """The trace context of the job's span. A generation's span could end before the process does."""
    datasets: tuple[PinnedDataset, ...] = ()
    """The registered datasets that the job trains on."""
    arithmetic: int = NEWEST_ARITHMETIC
    gpu: str = ""
    """The UUID of the GPU assigned for the worker's lifetime, or "" if there is none."""
    visible_gpus: tuple[str, ...] | None = None
    """The GPUs that an adapter sees, as in ``Join``. They are fixed, since CUDA reads them only once."""
    initial_store: str = LOCAL
    """The store of the checkpoint that the job starts from, which its container has to mount."""
    starter: int = 0
    """The pid of the process that set up the worker's Python environment and leads its process group, or 0."""

    def store_for(self, name: str) -> str:
        """Return the store that the worker accesses in place of the store ``name``.

        A sandboxed worker always uses the local store, and the agent copies to and from the real one.
        """
        return name if self.sandbox is None else LOCAL


class MetricRecord(Struct, frozen=True, array_like=True):
    """The metric values of one step. ``step`` is the number of completed steps, so it starts at 1."""

    step: int
    epoch: int
    at: float
    values: dict[str, float]


# --- worker -> agent -------------------------------------------------------------------------------------------


class Hello(Struct, frozen=True, tag=True, kw_only=True):
    """The first message on each connection, which identifies the worker and its position.

    It has what a restarted agent needs to adopt the worker.
    """

    run_id: str
    worker: int
    pid: int
    generation: int
    """The worker's current generation, or 0 if it has not joined one."""
    rank: int
    step: int = 0
    secrets: tuple[str, ...] = ()
    """The secret values to mask in the worker's output. The node's own may have changed since."""
    gpu: str = ""
    """The UUID of the assigned GPU, from ``WorkerPlan.gpu``."""
    starter: int = 0
    """The pid from ``WorkerPlan.starter``.

    If it equals ``pid``, the starter sent this message and the worker will connect later.
    """


class Rendezvous(Struct, frozen=True, tag=True, kw_only=True):
    """A key and value that this rank publishes to the other ranks through the rendezvous store."""

    key: str
    value: bytes


class Progress(Struct, frozen=True, tag=True, kw_only=True):
    """A worker's phase and position, with the metrics recorded since its previous report.

    Between phase changes, it is sent at most every 100 ms and at least every ``PULSE_S``.
    """

    generation: int
    phase: WorkerPhase
    step: int
    epoch: int
    total_steps: int | None = None
    metrics: tuple[MetricRecord, ...] = ()
    marks: Marks | None = None
    """The times at which the worker passed each recovery stage, sent only when the phase changes."""
    timing: StepTiming | None = None
    waiting_s: float = 0.0
    """The time spent so far in the current collective, or 0 outside of one."""
    evaluating: bool = False
    """Whether the worker is between steps, in the adapter's ``evaluate`` or in a state transfer."""
    program_pid: int | None = None
    """The pid of the script that the worker runs."""
    signs_of_life: int = 0
    """A counter that increases while a script is active or an adapter's state is being transferred."""
    standby: Standby | None = None
    gpu: str = ""
    """The UUID of the GPU that the worker has claimed."""
    data_waiting_s: float = 0.0
    """The time spent so far in the current wait for a registered dataset."""
    data_problem: str = ""
    not_finite_step: int | None = None
    """The first step of the run whose loss was NaN or infinite."""
    script: ScriptFact | None = None
    state_risk: Obstacle | None = None
    """A warning that names the adapter's variables that a failure would lose."""
    spare: SpareFact | None = None
    is_calm: bool = False
    """Whether a script only makes steps, and its worker will send any other news at once."""


class Parked(Struct, frozen=True, tag=True, kw_only=True):
    """A report that the worker has left ``generation`` and holds its state for the next ``Join``."""

    generation: int
    step: int
    at: float
    reason: str
    """The reason for leaving: a failure, or a request from the agent."""
    has_state: bool = True
    """Whether the worker has any training state. If not, ``step`` is the step it should have started at."""
    bereft: bool = False
    """Whether the worker left because no rank had the state to resume from."""
    program_end: ProgramEnd | None = None
    """The way in which the script exited, if the worker left because the script failed."""


class ShardDurable(Struct, frozen=True, tag=True, kw_only=True):
    """A report that this rank's checkpoint shard is fsynced under its final name."""

    generation: int
    shard: ShardFact


class ShardAbandoned(Struct, frozen=True, tag=True, kw_only=True):
    """A report that this rank could not write its checkpoint shard despite retries. Training continues."""

    generation: int
    step: int
    reason: str


class AnomalyFound(Struct, frozen=True, tag=True, kw_only=True):
    """A report of a silent failure that the ranks' health checks have detected."""

    anomaly: Anomaly


class Arrive(Struct, frozen=True, tag=True, kw_only=True):
    """A report that this rank has arrived at a barrier of its generation. See ``barrier``."""

    generation: int
    name: BarrierName
    value: BarrierValue = 0


class NeedCheckpoint(Struct, frozen=True, tag=True, kw_only=True):
    """A request to fetch a checkpoint in the ``local`` store to this node, so the rank can read it."""

    number: int
    """Request id, echoed in the reply."""
    checkpoint: Checkpoint
    manifest_only: bool = False
    mend: bool = False
    """Whether to verify the local files and replace corrupt ones, after the rank read bad data."""


class NeedCode(Struct, frozen=True, tag=True, kw_only=True):
    """A request to fetch the blobs of the job's code to this node."""

    number: int = 0
    """Request id, echoed in the reply."""


class NeedFolder(Struct, frozen=True, tag=True, kw_only=True):
    """A request to fetch the run's working directory to this node, as of log ``index`` or later."""

    number: int = 0
    index: int
    with_blobs: bool = True
    """Whether to fetch the blobs. If False, only the committed metadata is returned."""
    ranks: tuple[int, ...] = ()
    """This node's ranks, set if the shards written by other ranks need not be fetched."""


class KeepFolder(Struct, frozen=True, tag=True, kw_only=True):
    """A request to make a locally stored directory snapshot durable, and then to propose its ``commit``."""

    number: int = 0
    commit: CommitFolder
    is_final: bool = False
    """Whether the script has exited."""
    is_result: bool = False
    """Whether the script succeeded, so that this commit completes the job."""


class CannotKeep(Struct, frozen=True, tag=True, kw_only=True):
    """A request to record that some of a script's files could not be stored. See ``NoteUnstored``."""

    number: int = 0
    generation: int
    since: int
    sequence: int
    kind: UnstoredKind
    problem: str


class NeedImagePin(Struct, frozen=True, tag=True, kw_only=True):
    """A request for the job's pinned container image.

    If none is pinned yet, the agent proposes ``found``, the image that this worker resolved.
    """

    number: int = 0
    found: ImagePin | None = None


class NeedState(Struct, frozen=True, tag=True, kw_only=True):
    """A request for the parts of the kept state that the run may start from.

    If ``tree`` names one of them, it is fetched to this node with the files in ``paths``.
    """

    number: int = 0
    tree: str = ""
    paths: tuple[str, ...] = ()


class KeepState(Struct, frozen=True, tag=True, kw_only=True):
    """A request to make a locally stored part of a state durable, and then to commit it."""

    number: int = 0
    generation: int
    part: StatePart


FilesRequest = (
    NeedCode | NeedFolder | KeepFolder | CannotKeep | NeedImagePin | NeedState | KeepState
)


class Failed(Struct, frozen=True, tag=True, kw_only=True):
    """The last frame of a worker that ends with an error."""

    failure: WorkerFailure
    step: int


class Finished(Struct, frozen=True, tag=True, kw_only=True):
    """The last frame of a worker that is done; its final shard is durable."""

    generation: int
    outcome: WorkerOutcome


FromWorker = (
    Hello
    | Rendezvous
    | Progress
    | Parked
    | ShardDurable
    | ShardAbandoned
    | AnomalyFound
    | Arrive
    | NeedCheckpoint
    | FilesRequest
    | Failed
    | Finished
)


# --- agent -> worker -------------------------------------------------------------------------------------------


class RendezvousKeys(Struct, frozen=True, tag=True, kw_only=True):
    """Keys that other ranks of the same generation published."""

    keys: dict[str, bytes]


class Stop(Struct, frozen=True, tag=True, kw_only=True):
    """A request to agree on the next step boundary, save a final checkpoint there, and finish."""


class Save(Struct, frozen=True, tag=True, kw_only=True):
    """A request for the ranks of ``generation`` to save a checkpoint at their next common step boundary."""

    generation: int
    request: int
    """The request's number within the run, used to ignore requests that were already served."""


class Vacate(Struct, frozen=True, tag=True, kw_only=True):
    """A request for the ranks of ``generation`` to checkpoint and exit, so the run can move elsewhere.

    They save at the next step boundary that they agree on, even if checkpointing is disabled.
    """

    generation: int
    notice_s: float | None = None
    """The seconds until the first of the generation's hosts terminates, if any has a notice.

    The message is resent when that deadline changes.
    """
    leaving: tuple[int, ...] = ()
    """The only ranks of a script that end, copied from ``Generation``."""


class MakeRoom(Struct, frozen=True, tag=True, kw_only=True):
    """A request for a script to end with a memory snapshot at a step boundary, so that the run can grow."""

    generation: int
    """The generation whose scripts are asked, or 0 to withdraw the request."""


class Rehearse(Struct, frozen=True, tag=True, kw_only=True):
    """A request for a script's spare to prepare for the place of a rank. It is resent when anything in it changes."""

    join: Join
    """The assignment that the spare would get in that place, with the number of the running generation."""
    handover: Handover
    roles: tuple[int | None, ...]
    """The role of each rank, or None for those that this node would take."""
    local_ranks: tuple[int | None, ...]
    """The local rank of each rank's script, or None likewise."""
    is_urgent: bool
    """Whether the rank is about to leave."""
    has_device: bool
    """Whether no rank of the job uses the accelerator that the spare would."""
    later: tuple[Rehearse, ...] = ()
    """The places that the spare rehearses afterwards, in turn."""


class Committed(Struct, frozen=True, tag=True, kw_only=True):
    """A notification of the run's newest valid checkpoint, whose tensors later ones may reference."""

    checkpoint: Checkpoint | None


class Abort(Struct, frozen=True, tag=True, kw_only=True):
    """A request to leave ``generation``'s collectives immediately, keep the state and await a ``Join``."""

    generation: int


class Released(Struct, frozen=True, tag=True, kw_only=True):
    """A notification that all ranks have arrived at a barrier, with the largest of their values."""

    generation: int
    name: str
    value: int


class Awaited(Struct, frozen=True, tag=True, kw_only=True):
    """The ranks that a barrier still waits for, truncated if there are many; sent if the wait is
    long."""

    generation: int
    name: str
    missing: tuple[int, ...]


class CheckpointHere(Struct, frozen=True, tag=True, kw_only=True):
    """The response to ``NeedCheckpoint``. The files are on this node unless ``problem`` is set."""

    number: int
    problem: str = ""
    kind: FailureKind = FailureKind.ERROR
    """The kind of problem, if any."""


class FilesDone(Struct, frozen=True, tag=True, kw_only=True):
    """The response to a ``FilesRequest``, with the run's committed working directory."""

    number: int
    folder: KeptFolder = KeptFolder()
    problem: str = ""
    former_code: str = ""
    """The code tree of the job that this job starts from, if ``folder`` is inherited from that job.

    Its blobs have been fetched too.
    """
    warning: str = ""
    """A warning about files that are missing from an inherited ``folder``."""
    is_noted: bool = False
    """Whether the failure to store the files has been recorded in the Raft log.

    For a ``KeepFolder``, the agent then keeps retrying the commit on its own.
    """
    image_pin: ImagePin | None = None
    """The job's pinned image, in response to ``NeedImagePin``."""
    omits_shards: bool = False
    """Whether shards that ``NeedFolder.ranks`` do not need were skipped."""
    state: tuple[StatePart, ...] = ()
    """The parts of a whole state, in response to ``NeedState``."""


class Exec(Struct, frozen=True, tag=True, kw_only=True):
    """A request to start a ``distroml exec`` command and confirm it with an ``ExecReply``."""

    ticket: str
    command: tuple[str, ...]


class ExecReply(Struct, frozen=True):
    """The JSON line that a worker sends first when it connects to ``exec_path``.

    The command's runner then takes over the connection.
    """

    ticket: str
    problem: str = ""


ToWorker = (
    RendezvousKeys
    | Stop
    | Vacate
    | MakeRoom
    | Rehearse
    | Join
    | Abort
    | Released
    | Awaited
    | Save
    | Committed
    | CheckpointHere
    | FilesDone
    | Exec
)


# --- framing ---------------------------------------------------------------------------------------------------

_encoder = msgspec.msgpack.Encoder()
_Message = TypeVar("_Message")


class FrameReader(Generic[_Message]):
    """An incremental parser, without I/O, for framed messages of ``kind`` (a Struct or a union)."""

    def __init__(self, kind: type[_Message] | UnionType) -> None:
        self._decoder: MsgpackDecoder[_Message] = MsgpackDecoder(kind)
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> list[_Message]:
        """Append received bytes, and return the messages that are now complete.

        Raises:
            ValueError: a frame announces more than ``MAX_FRAME_BYTES``.
            msgspec.DecodeError: a body is not one of the expected messages.
        """
        self._buffer += data
        messages, at = [], 0
        while len(self._buffer) - at >= HEADER.size:
            (length,) = HEADER.unpack_from(self._buffer, at)
            if length > MAX_FRAME_BYTES:
                raise ValueError(
                    f"control frame of {length} bytes is over the limit of {MAX_FRAME_BYTES}"
                )
            end = at + HEADER.size + length
            if len(self._buffer) < end:
                break
            messages.append(self._decoder.decode(bytes(self._buffer[at + HEADER.size : end])))
            at = end
        del self._buffer[:at]
        return messages


def encode_frame(message: Struct) -> bytes:
    """Serialize a message as a 4-byte big-endian length followed by a MessagePack body.

    Raises:
        ValueError: the body is over ``MAX_FRAME_BYTES``.
    """
    body = _encoder.encode(message)
    if len(body) > MAX_FRAME_BYTES:
        raise ValueError(
            f"control frame of {len(body)} bytes is over the limit of {MAX_FRAME_BYTES}"
        )
    return HEADER.pack(len(body)) + body
