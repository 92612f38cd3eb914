"""Commands about a run's checkpoints and stored working directory."""

from __future__ import annotations

from distroml.model import (
    Checkpoint,
    FolderPart,
    SetAside,
)
from distroml.model.commands.base import Command, Write
from distroml.model.jobs.saved import StatePart, UnstoredKind
from distroml.spec import JobSpec


class BeginCheckpoint(Command, frozen=True, gc=False, kw_only=True):
    """Record that a checkpoint shard of ``step`` is durable.

    The job is CHECKPOINTING until the checkpoint is committed or abandoned.
    """

    job_id: str
    generation: int
    step: int


class CommitCheckpoint(Command, frozen=True, gc=False, kw_only=True):
    """Commit a checkpoint whose shards and manifest are all durable."""

    job_id: str
    generation: int
    checkpoint: Checkpoint


class AbandonCheckpoint(Command, frozen=True, gc=False, kw_only=True):
    """Abandon the incomplete checkpoint of ``step``. Training continues."""

    job_id: str
    generation: int
    step: int
    reason: str


class MarkCheckpointCorrupt(Command, frozen=True, gc=False, kw_only=True):
    """Mark a checkpoint as corrupt after a hash mismatch, so that it is never restored again."""

    job_id: str
    step: int
    manifest_sha256: str
    reason: str


class RequestCheckpoint(Write, frozen=True, gc=False, kw_only=True):
    """Request that a running job save a checkpoint at the next step boundary that its ranks agree on."""

    job_id: str


class RetireCheckpoints(Command, frozen=True, gc=False, kw_only=True):
    """Drop the checkpoints that the retention policy no longer needs, except protected ones.

    See ``consensus.protected_checkpoints``.
    """

    job_id: str
    steps: tuple[int, ...]
    reason: str


class RemoveCheckpoint(Write, frozen=True, gc=False, kw_only=True):
    """Remove one checkpoint and its files at a client's request."""

    job_id: str
    step: int


class ImportCheckpoints(Write, frozen=True, gc=False, kw_only=True):
    """Import a batch of checkpoints, oldest first, that were found in a store for a job unknown to this cluster."""

    job_id: str
    run_id: str
    spec: JobSpec
    checkpoints: tuple[Checkpoint, ...]


class CommitFolder(Command, frozen=True, gc=False, kw_only=True):
    """Commit one node's part of a working directory, once the part and ``base`` are durable; see ``KeptFolder``."""

    job_id: str
    generation: int
    since: int
    base: str
    node_count: int
    part: FolderPart
    set_aside: tuple[SetAside, ...] = ()


class CommitState(Command, frozen=True, gc=False, kw_only=True):
    """Commit one node's part of a script's kept state, once it is durable. A whole state replaces the older ones."""

    job_id: str
    generation: int
    part: StatePart


class DropStates(Command, frozen=True, gc=False, kw_only=True):
    """Delete the kept states from before ``generation``, in which the script has made a save of its own."""

    job_id: str
    generation: int


class NoteUnstored(Command, frozen=True, gc=False, kw_only=True):
    """Record that some output of a generation is not stored; see ``Unstored``."""

    job_id: str
    generation: int
    kind: UnstoredKind
    problem: str
    node: str = ""
    since: int = 0
    sequence: int = 0
    """The sequence number that, with ``since``, identifies the pending commit.

    The command is ignored if it arrives after that commit.
    """


CheckpointCommand = (
    BeginCheckpoint
    | CommitCheckpoint
    | AbandonCheckpoint
    | MarkCheckpointCorrupt
    | RequestCheckpoint
    | RetireCheckpoints
    | RemoveCheckpoint
    | ImportCheckpoints
    | CommitFolder
    | CommitState
    | DropStates
    | NoteUnstored
)
