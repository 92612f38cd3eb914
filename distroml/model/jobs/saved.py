"""What a run has saved: checkpoints, or the folder of its script."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from msgspec import Struct

from distroml.spec import Checkpointing

STORE_WAIT_S = 6 * 3600.0
"""How long a run that has done its work waits for its result to be stored. Then it fails, which frees its slots."""
MAX_PROBLEM_BYTES = 400


class CheckpointStatus(StrEnum):
    """Only COMMITTED ones are ever restored."""

    COMMITTED = "COMMITTED"
    CORRUPT = "CORRUPT"


class Checkpoint(Struct, frozen=True, gc=False, kw_only=True):
    """A checkpoint whose commit is in the log."""

    step: int
    epoch: int
    generation: int
    directory: str
    """Path of its directory relative to the store's root."""
    manifest: str
    """File name of the manifest in ``directory``."""
    manifest_sha256: str
    size_bytes: int
    shards: int
    committed_at: float
    status: CheckpointStatus = CheckpointStatus.COMMITTED
    reason: str = ""
    store: str = "local"
    """Which store it is in, as in the spec's ``checkpointing.store``."""
    refers_to: tuple[str, ...] = ()
    """Directories of earlier checkpoints in whose files some of its tensors are (delta)."""
    metric: float | None = None
    """Its value of the spec's ``checkpointing.best_metric``, unless that is unknown or was evaluated at another step."""
    save_request: int = 0
    """The newest request for a checkpoint (``Job.save_request``) that its ranks had agreed on by then."""
    finite: bool | None = None
    """Whether its weights, its optimizers' state and the loss of its step are finite; None: not known."""
    not_finite_step: int | None = None
    """The first step up to its own whose loss was NaN or infinite."""
    audited: bool = False
    """Whether its ranks were auditing steps as often as the job's specification says."""


def best_steps(checkpoints: Iterable[Checkpoint], policy: Checkpointing) -> list[int]:
    """Return the steps that the policy keeps for their metric, the best first. Corrupt and non-finite checkpoints do not count."""
    ranked = sorted(
        policy.sort_key(saved.metric, saved.step)
        for saved in checkpoints
        if saved.status is CheckpointStatus.COMMITTED
        and saved.finite is not False
        and saved.metric is not None
    )
    return [step for _, step in ranked[: policy.best_count]]


class Basis(StrEnum):
    """Why a state of a working directory is taken for one that no save was in the middle of."""

    START = "start"
    """The generation began with it."""
    STEP = "step"
    DECLARATION = "declaration"
    END = "end"
    """The scripts ended in order."""
    PATTERN = "pattern"
    """No step has followed, but it has the files of an earlier save."""
    PAUSE = "pause"
    """Nothing more was written. This is only presumed."""


class Moment(Struct, frozen=True, gc=False, kw_only=True):
    """A state that one node's working directory had. It lasts for as long as files are only appended to."""

    tree: str = ""
    basis: Basis = Basis.START
    since_s: float = 0.0
    until_s: float = 0.0
    """Both count from the meeting of the generation's ranks, so the nodes' clocks do not matter."""
    first_step: int = 0
    last_step: int = 0
    """The step boundaries at which it was there, counted from the start of the generation; there may be none."""
    is_final: bool = False
    """The scripts left it when they ended."""
    pattern: int = 0
    """A checksum that is equal for saves of the same files."""


Pattern = tuple[tuple[str, int], ...]
"""The files of a save in the order of writing: each path without its digits, and how many a directory has of it."""


class SetAside(Struct, frozen=True, gc=False, kw_only=True):
    """Files that a restart took out of the working directory. Their paths begin with generation and node."""

    tree: str
    size_bytes: int = 0
    is_export: bool = False
    """A script had finished these files when it failed. If its job fails for good, they are listed at their own paths too."""


class FolderPart(Struct, frozen=True, gc=False, kw_only=True):
    """One node's working directory. A part without ``moments`` was committed by an earlier version, or below level 8."""

    node: str
    node_rank: int
    sequence: int
    """Grows with each commit of that node, so that a late one changes nothing."""
    tree: str
    """Of its newest moment."""
    unfinished: tuple[str, ...] = ()
    """From earlier versions: checkpoint directories that were begun there and are not in the tree."""
    sharded: tuple[str, ...] = ()
    """For lack of moments: checkpoint directories that count only once every node has its files of them."""
    newest: tuple[str, ...] = ()
    """For traces: the last directory that was written there in each checkpoint series."""
    deleted: tuple[str, ...] = ()
    """From earlier versions: checkpoint directories that are in the tree only in case no newer one is complete."""
    logs: tuple[str, ...] = ()
    """Files that are appended to."""
    size_bytes: int = 0
    """Of the contents in its trees that the folder's base does not have."""
    base_bytes: int = 0
    """Of the contents in that base."""
    moments: tuple[Moment, ...] = ()
    """Those that a restart may still need, the oldest first."""
    fallback: str = ""
    """The tree to go back to if the scripts fail on the presumed moment that the generation began with."""
    saves: tuple[Pattern, ...] = ()
    """How its scripts have saved, for the node that takes its place."""
    inherited_ns: int = 0
    """Files that were modified until then came from the job that this one follows."""
    copies_shards: bool = False
    """Its shards of distributed checkpoints are only copies of some that the node of rank 0 has."""

    @property
    def trees(self) -> tuple[str, ...]:
        names = (self.tree, self.fallback, *(moment.tree for moment in self.moments))
        return tuple(dict.fromkeys(filter(None, names)))


class KeptFolder(Struct, frozen=True, gc=False, kw_only=True):
    """The working directory of a run: what all nodes began with, and what each has made of it."""

    since: int = 0
    """The generation that began with ``base``."""
    base: str = ""
    """Name of a tree; empty where there was nothing, or one node has it all."""
    node_count: int = 1
    parts: tuple[FolderPart, ...] = ()
    """By their ``node_rank``."""
    index: int = 0
    """Log index of the last commit."""
    committed_at: float | None = None
    set_aside: tuple[SetAside, ...] = ()
    """From all generations."""

    @property
    def size_bytes(self) -> int:
        base_bytes = max((part.base_bytes for part in self.parts), default=0)
        sizes = [one.size_bytes for one in self.parts] + [one.size_bytes for one in self.set_aside]
        return base_bytes + sum(sizes)

    def has_commit(self, node: str, since: int, sequence: int) -> bool:
        """Return whether it has that commit of a node, or a later one on the same base."""
        parts = self.parts if since == self.since else ()
        return any(one.node == node and one.sequence >= sequence for one in parts)

    @property
    def working_trees(self) -> tuple[str, ...]:
        """Names of the trees that a restart chooses from."""
        names = (self.base, *(name for part in self.parts for name in part.trees))
        return tuple(dict.fromkeys(filter(None, names)))

    @property
    def trees(self) -> tuple[str, ...]:
        """Names of all trees that it is made of."""
        return tuple(dict.fromkeys((*self.working_trees, *(one.tree for one in self.set_aside))))


class UnstoredKind(StrEnum):
    """Why something that a run has written is not stored."""

    QUEUED = "queued"
    """The node's agent has the commit and retries it, also after the job has ended."""
    LOST = "lost"
    """The agent no longer has what it had queued."""
    BLOCKED = "blocked"
    """The worker cannot make a commit, as on a full disk."""
    OVER_LIMIT = "over_limit"
    """There are too many files, so those that are stored are from an earlier time."""
    LEFT_OUT = "left_out"
    """Directories with too many files are missing; all other files are current."""
    CHECKPOINT = "checkpoint"
    """An adapter's final checkpoint is being retried."""

    @property
    def is_limit(self) -> bool:
        """Whether no wait would help, so that the job completes without those files."""
        return self in (UnstoredKind.OVER_LIMIT, UnstoredKind.LEFT_OUT)

    @property
    def is_from_agent(self) -> bool:
        return self in (UnstoredKind.QUEUED, UnstoredKind.LOST)


class Unstored(Struct, frozen=True, gc=False, kw_only=True):
    """A note that the log lacks something which a run has written. A node has at most one from its agent and one from its workers."""

    node: str
    """Empty for a checkpoint."""
    kind: UnstoredKind
    problem: str
    """Empty if the upload only takes long."""
    since: float
    sequence: int = 0
    """A commit of that node with this ``FolderPart.sequence``, or a later one, removes the note."""

    @property
    def is_queued(self) -> bool:
        return self.kind is UnstoredKind.QUEUED

    @property
    def text(self) -> str:
        """The note as a clause about its job."""
        problem = self.problem.rstrip(".") or "they are still being copied"
        if self.kind is UnstoredKind.CHECKPOINT:
            return f"its final checkpoint waits to be stored: {problem}"
        if self.is_queued:
            return f"its newest files wait on node {self.node} to be stored: {problem}"
        which = "some of its" if self.kind is UnstoredKind.LEFT_OUT else "its newest"
        return f"{which} files on node {self.node} are not stored: {problem}"
