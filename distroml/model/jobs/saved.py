"""Records of a run's saved state: checkpoints, or the working directory of its script."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from msgspec import Struct

from distroml.spec import Checkpointing

STORE_WAIT_S = 6 * 3600.0
"""How long a run that has done its work waits for its result to be stored. Then it fails, which frees its slots."""
MAX_PROBLEM_BYTES = 400
KEPT_STATE = ".kept-state"
"""The directory below which the tree of a ``StatePart`` has its files. It tells such a tree from a working directory."""


class CheckpointStatus(StrEnum):
    """The validity of a checkpoint. Only COMMITTED checkpoints are ever restored."""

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
    """The store that holds the checkpoint, in the format of ``checkpointing.store``."""
    refers_to: tuple[str, ...] = ()
    """For a delta checkpoint, the directories of the earlier checkpoints that hold some of its tensors."""
    metric: float | None = None
    """The value of ``checkpointing.best_metric``, or None if it is unknown or was evaluated at another step."""
    save_request: int = 0
    """The newest request for a checkpoint (``Job.save_request``) that its ranks had agreed on by then."""
    finite: bool | None = None
    """Whether its weights, its optimizers' state and the loss of its step are finite; None: not known."""
    not_finite_step: int | None = None
    """The first step up to its own whose loss was NaN or infinite."""
    audited: bool = False
    """Whether its ranks were auditing steps as often as the job's specification says."""


def is_periodic(step: int, policy: Checkpointing) -> bool:
    """Return whether ``keep_every_n_steps`` keeps a checkpoint of this step."""
    return policy.keep_every_n_steps is not None and step % policy.keep_every_n_steps == 0


def best_steps(checkpoints: Iterable[Checkpoint], policy: Checkpointing) -> list[int]:
    """Return the steps of the checkpoints that the policy retains for their metric, best first.

    Corrupt and non-finite checkpoints are excluded.
    """
    ranked = sorted(
        policy.sort_key(saved.metric, saved.step)
        for saved in checkpoints
        if saved.status is CheckpointStatus.COMMITTED
        and saved.finite is not False
        and saved.metric is not None
    )
    return [step for _, step in ranked[: policy.best_count]]


class Basis(StrEnum):
    """The evidence that a directory snapshot was not taken in the middle of a save."""

    START = "start"
    """The generation started with this snapshot."""
    STEP = "step"
    DECLARATION = "declaration"
    END = "end"
    """The scripts exited cleanly."""
    PATTERN = "pattern"
    """No step has followed yet, but the files match the pattern of an earlier save."""
    PAUSE = "pause"
    """Writing has paused, so the save is only presumed to be complete."""


class Moment(Struct, frozen=True, gc=False, kw_only=True):
    """A directory snapshot: a state of one node's working directory. It stays current while files are only appended to."""

    tree: str = ""
    basis: Basis = Basis.START
    since_s: float = 0.0
    until_s: float = 0.0
    """The interval in which the snapshot was current, relative to the generation's rendezvous, so clock skew does not
    matter.
    """
    first_step: int = 0
    last_step: int = 0
    """The step boundaries at which the snapshot was current, counted from the generation's start. There may be none."""
    is_final: bool = False
    """Whether this is the state in which the scripts left the directory when they exited."""
    pattern: int = 0
    """A checksum that is equal for saves of the same files."""


Pattern = tuple[tuple[str, int], ...]
"""The files of a save in write order: each path with its digits removed, and the number of such files in its directory.
"""


class SetAside(Struct, frozen=True, gc=False, kw_only=True):
    """Files that a restart displaced from the working directory. Their paths start with the generation and node."""

    tree: str
    size_bytes: int = 0
    is_export: bool = False
    """Whether the script had finished these files when it failed. If the job fails for good, they are also listed at
    their original paths.
    """


class FolderPart(Struct, frozen=True, gc=False, kw_only=True):
    """The committed state of one node's working directory.

    A part without ``moments`` was committed by an earlier version, or below level 8.
    """

    node: str
    node_rank: int
    sequence: int
    """A number that increases with each commit of this node, so that a stale commit is ignored."""
    tree: str
    """The tree of the newest directory snapshot."""
    unfinished: tuple[str, ...] = ()
    """From earlier versions: checkpoint directories that were begun there and are not in the tree."""
    sharded: tuple[str, ...] = ()
    """Used without ``moments``: checkpoint directories that are complete only once every node has written its files."""
    newest: tuple[str, ...] = ()
    """For traces: the last directory that was written there in each checkpoint series."""
    deleted: tuple[str, ...] = ()
    """From earlier versions: checkpoint directories that are in the tree only in case no newer one is complete."""
    logs: tuple[str, ...] = ()
    """Files that are appended to."""
    size_bytes: int = 0
    """The size of the contents of this part's trees that are not in the folder's base."""
    base_bytes: int = 0
    """The size of the contents of the folder's base."""
    moments: tuple[Moment, ...] = ()
    """The directory snapshots that a restart may still need, oldest first."""
    fallback: str = ""
    """The tree to restore if the scripts fail on the generation's starting snapshot, which was only presumed complete.
    """
    saves: tuple[Pattern, ...] = ()
    """The patterns of the saves seen on this node, for the node that replaces it."""
    inherited_ns: int = 0
    """The modification time up to which files were inherited from the preceding job."""
    copies_shards: bool = False
    """Whether this node's shards of distributed checkpoints are only copies of shards on the node of rank 0."""

    @property
    def trees(self) -> tuple[str, ...]:
        names = (self.tree, self.fallback, *(moment.tree for moment in self.moments))
        return tuple(dict.fromkeys(filter(None, names)))


class StatePart(Struct, frozen=True, gc=False, kw_only=True):
    """The files that one node has stored of a script's memory snapshot, in the format of a state directory."""

    node: str
    tree: str
    generation: int
    """The generation that took the snapshot."""
    serial: int
    step: int
    rank_count: int
    ranks: tuple[int, ...]
    """The ranks whose state the tree has."""
    size_bytes: int = 0

    @property
    def snapshot(self) -> tuple[int, int, int]:
        """What all parts of one snapshot share. Later snapshots sort higher."""
        return self.generation, self.serial, self.rank_count


def whole_state(parts: Iterable[StatePart]) -> tuple[StatePart, ...]:
    """Return the parts of the newest snapshot of which every rank is stored, or nothing."""
    snapshots: dict[tuple[int, int, int], list[StatePart]] = {}
    for part in parts:
        snapshots.setdefault(part.snapshot, []).append(part)
    for _, found in sorted(snapshots.items(), reverse=True):
        if len({rank for part in found for rank in part.ranks}) == found[0].rank_count:
            return tuple(found)
    return ()


class KeptFolder(Struct, frozen=True, gc=False, kw_only=True):
    """The stored working directory of a run: a base that all nodes started from, and each node's current part."""

    since: int = 0
    """The generation that began with ``base``."""
    base: str = ""
    """The name of the base tree. Empty if there were no files, or if one node has all of them."""
    node_count: int = 1
    parts: tuple[FolderPart, ...] = ()
    """The nodes' parts, sorted by ``node_rank``."""
    index: int = 0
    """Log index of the last commit."""
    committed_at: float | None = None
    set_aside: tuple[SetAside, ...] = ()
    """The files that restarts displaced, from all generations."""
    states: tuple[StatePart, ...] = ()
    """The script's kept state, and parts of newer ones that are not whole. They are not among the job's files."""
    states_since: int = 0
    """The generation whose own save has superseded the states of earlier generations, and an inherited one."""

    @property
    def size_bytes(self) -> int:
        base_bytes = max((part.base_bytes for part in self.parts), default=0)
        records = (self.parts, self.set_aside, self.states)
        return base_bytes + sum(record.size_bytes for kind in records for record in kind)

    def has_commit(self, node: str, since: int, sequence: int) -> bool:
        """Return whether the folder includes a node's commit ``sequence``, or a later one on the same base."""
        parts = self.parts if since == self.since else ()
        return any(part.node == node and part.sequence >= sequence for part in parts)

    @property
    def working_trees(self) -> tuple[str, ...]:
        """Names of the trees that a restart chooses from."""
        names = (self.base, *(name for part in self.parts for name in part.trees))
        return tuple(dict.fromkeys(filter(None, names)))

    @property
    def trees(self) -> tuple[str, ...]:
        """The names of all trees in the folder, including those of kept states."""
        return tuple(dict.fromkeys((*self.listed_trees, *(part.tree for part in self.states))))

    @property
    def listed_trees(self) -> tuple[str, ...]:
        """The names of the trees with the job's files, including displaced ones."""
        return tuple(
            dict.fromkeys((*self.working_trees, *(displaced.tree for displaced in self.set_aside)))
        )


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
        """Whether a file count limit is the cause, so that the job completes without waiting for the files."""
        return self in (UnstoredKind.OVER_LIMIT, UnstoredKind.LEFT_OUT)

    @property
    def is_from_agent(self) -> bool:
        return self in (UnstoredKind.QUEUED, UnstoredKind.LOST)


class Unstored(Struct, frozen=True, gc=False, kw_only=True):
    """A record that some output of a run is not committed.

    A node has at most one from its agent and one from its workers.
    """

    node: str
    """The node that has the files, or empty for a checkpoint."""
    kind: UnstoredKind
    problem: str
    """The error, or empty if the upload is only slow."""
    since: float
    sequence: int = 0
    """The lowest ``FolderPart.sequence`` whose commit by the node removes this record."""

    @property
    def is_queued(self) -> bool:
        return self.kind is UnstoredKind.QUEUED

    @property
    def text(self) -> str:
        """A description of the uncommitted output, as a clause for a message about the job."""
        problem = self.problem.rstrip(".") or "they are still being copied"
        if self.kind is UnstoredKind.CHECKPOINT:
            return f"its final checkpoint waits to be stored: {problem}"
        if self.is_queued:
            return f"its newest files wait on node {self.node} to be stored: {problem}"
        which = "some of its" if self.kind is UnstoredKind.LEFT_OUT else "its newest"
        return f"{which} files on node {self.node} are not stored: {problem}"
