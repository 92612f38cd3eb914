"""The commands that can enter the Raft log, as a closed tagged union, and the entry that wraps them.

A command records a decision that was already made. Its proposer chooses all times, ids and random numbers, so
``consensus.machine.apply_entry`` is the same pure function on every node. Commands never change their meaning, and
``levels`` records the level that introduced each (see ../README.md, "Adding a command").
"""

from __future__ import annotations

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.common.decoders import MsgpackDecoder
from distroml.model import levels
from distroml.model.commands.accounts import AccountCommand
from distroml.model.commands.backups import BackupCommand
from distroml.model.commands.base import Command, Requested, Write
from distroml.model.commands.checkpoints import (
    AbandonCheckpoint,
    BeginCheckpoint,
    CheckpointCommand,
    CommitCheckpoint,
    CommitFolder,
    ImportCheckpoints,
    MarkCheckpointCorrupt,
    RemoveCheckpoint,
    RequestCheckpoint,
    RetireCheckpoints,
)
from distroml.model.commands.cluster import ClusterCommand, RaiseLevel, RegisterNode, SetNodeStatus
from distroml.model.commands.datasets import DatasetCommand
from distroml.model.commands.generations import (
    AskForRoom,
    FailGeneration,
    Failure,
    FinishRun,
    FormGeneration,
    GenerationCommand,
    LimitRun,
    MarkFirstStep,
    MarkRunning,
    MarkStepped,
    PlaceSpares,
    VacateGeneration,
)
from distroml.model.commands.gpu_health import GpuHealthCommand
from distroml.model.commands.gpus import GpuCommand
from distroml.model.commands.health import ReadmitHost, RecordAnomaly
from distroml.model.commands.housekeeping import HousekeepingCommand
from distroml.model.commands.images import PinImage
from distroml.model.commands.inspection import ExecInJob
from distroml.model.commands.jobs import (
    CancelJob,
    JobCommand,
    RemoveJob,
    StopJob,
    StopRecovering,
    SubmitJob,
)
from distroml.model.commands.loose_files import LooseFilesCommand
from distroml.model.commands.pausing import PausingCommand
from distroml.model.commands.pools import PoolCommand
from distroml.model.commands.priority import SetPriority
from distroml.model.commands.projects import ProjectCommand
from distroml.model.commands.saved_views import SavedViewCommand
from distroml.model.commands.tracking import RecordTracking
from distroml.model.commands.voters import VoterCommand
from distroml.model.commands.webhooks import WebhookCommand
from distroml.model.commands.worker_groups import WorkerGroupCommand

__all__ = [
    "MAX_ENTRY_BYTES",
    "AbandonCheckpoint",
    "AnyCommand",
    "AskForRoom",
    "BeginCheckpoint",
    "CancelJob",
    "Command",
    "CommitCheckpoint",
    "CommitFolder",
    "Entry",
    "ExecInJob",
    "FailGeneration",
    "Failure",
    "FinishRun",
    "FormGeneration",
    "ImportCheckpoints",
    "LimitRun",
    "MarkCheckpointCorrupt",
    "MarkFirstStep",
    "MarkRunning",
    "MarkStepped",
    "Outcome",
    "PlaceSpares",
    "RaiseLevel",
    "RegisterNode",
    "RemoveCheckpoint",
    "RemoveJob",
    "RequestCheckpoint",
    "Requested",
    "RetireCheckpoints",
    "SetNodeStatus",
    "StopJob",
    "StopRecovering",
    "SubmitJob",
    "VacateGeneration",
    "Write",
    "decode_entry",
    "encode_entry",
    "first_entry",
]

MAX_ENTRY_BYTES = 32 * 1024
"""The size limit of a client's encoded entry, which keeps Raft batches small (P5 in ``hardening``)."""


AnyCommand = (
    ClusterCommand
    | JobCommand
    | GenerationCommand
    | CheckpointCommand
    | AccountCommand
    | BackupCommand
    | VoterCommand
    | ProjectCommand
    | SavedViewCommand
    | PausingCommand
    | SetPriority
    | WebhookCommand
    | HousekeepingCommand
    | LooseFilesCommand
    | WorkerGroupCommand
    | DatasetCommand
    | GpuCommand
    | GpuHealthCommand
    | RecordTracking
    | ExecInJob
    | PoolCommand
    | RecordAnomaly
    | ReadmitHost
    | PinImage
)


class Entry(Struct, frozen=True, gc=False, array_like=True):
    """One log entry: a command and who proposed it, so that a retry is applied once.

    ``(proposer, incarnation, sequence)`` names the proposal. Results of sequences below ``settled`` have been
    seen by the proposer and may be discarded (RIFL, Lee et al., SOSP 2015).
    """

    proposer: str
    """The proposing node's name, or empty for a cluster's first entry."""
    incarnation: int
    sequence: int
    settled: int
    at: float
    """Unix seconds at the proposer."""
    command: AnyCommand


class Outcome(Struct, frozen=True, gc=False):
    """The result of applying a command. ``error`` is a slug from ``distroml.errors``, or empty on success."""

    index: int
    error: str = ""
    detail: str = ""
    job_id: str | None = None
    replayed: bool = False
    """Whether this is the outcome of an earlier request with the same Idempotency-Key."""
    job_ids: tuple[str, ...] = ()
    """The jobs that a bulk command changed."""


_encoder = msgspec.msgpack.Encoder()
_decoder = MsgpackDecoder(Entry)


def first_entry(level: int, at: float) -> bytes | None:
    """Return the encoded entry that starts a new cluster at feature level ``level``.

    All voters must support that level; the cluster then needs no upgrade. Return None for the first level, which needs
    no such entry.
    """
    if level <= levels.FIRST:
        return None
    return encode_entry(Entry("", 0, 0, 0, at, RaiseLevel(level=min(level, levels.NEWEST))))


def encode_entry(entry: Entry, level: int = levels.NEWEST) -> bytes:
    """Serialize an entry as MessagePack that the nodes of a cluster at ``level`` can read."""
    if type(command := entry.command) is SubmitJob:
        entry = replace(entry, command=replace(command, spec=levels.without_defaults(command.spec)))
    return _encoder.encode(levels.as_of(level, entry))


def decode_entry(data: bytes) -> Entry:
    """Deserialize a log entry.

    Raises:
        errors.UNDECODABLE: the bytes are not an entry of a version this one knows.
    """
    entry = _decoder.decode(data)
    if isinstance(entry.command, RaiseLevel) and entry.command.level > levels.NEWEST:
        raise ValueError(
            f"it begins level {entry.command.level}; this version knows {levels.NEWEST}"
        )
    return entry
