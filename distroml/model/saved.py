"""What a run has saved: checkpoints, or the folder of its script."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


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
    """Its value of the spec's ``checkpointing.best_metric``, where that was reported by then."""
    save_request: int = 0
    """The newest request for a checkpoint (``Job.save_request``) that its ranks had agreed on by then."""


class FolderPart(Struct, frozen=True, gc=False, kw_only=True):
    """The whole files that one node has in the working directory of a run."""

    node: str
    node_rank: int
    sequence: int
    """Grows with each commit of that node, so that a late one changes nothing."""
    tree: str
    unfinished: tuple[str, ...] = ()
    """Checkpoint directories that were begun there and are not in the tree."""
    sharded: tuple[str, ...] = ()
    """Checkpoint directories that count only once every node has its files of them."""
    newest: tuple[str, ...] = ()
    """The last directory that was written there in each checkpoint series."""
    deleted: tuple[str, ...] = ()
    """Checkpoint directories that are in the tree only in case no newer one is whole."""
    logs: tuple[str, ...] = ()
    """Files that are appended to, although their names do not say so."""
    size_bytes: int = 0
    """Of the contents in its tree that the folder's base does not have."""
    base_bytes: int = 0
    """Of the contents in that base."""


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

    @property
    def size_bytes(self) -> int:
        base_bytes = max((part.base_bytes for part in self.parts), default=0)
        return base_bytes + sum(part.size_bytes for part in self.parts)

    @property
    def trees(self) -> tuple[str, ...]:
        """Names of all trees that it is made of."""
        names = (self.base, *(part.tree for part in self.parts))
        return tuple(dict.fromkeys(filter(None, names)))
