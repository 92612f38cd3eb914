"""Has the agent make a node's whole versions durable, and commit them."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from distroml.commands import CommitFolder
from distroml.errors import DistroMLError
from distroml.model import FolderPart, KeptFolder
from distroml.runtime.control.link import ControlLink
from distroml.runtime.control.messages import KeepFolder, WorkerPlan
from distroml.runtime.folder.layout import Check
from distroml.runtime.folder.ledger import Ledger
from distroml.runtime.folder.names import checkpoint_of
from distroml.runtime.folder.union import Entries, without_clashes
from distroml.runtime.folder.versions import Versions
from distroml.trees import tree_of

MAX_PATHS_BYTES = 4096
"""Size limit of each list of paths in a commit."""


@dataclass(frozen=True)
class Offer:
    """What a ledger says at one moment, for another thread to commit."""

    since: int
    node_count: int
    base: Entries
    entries: Entries
    part: FolderPart
    """Without its tree and sequence."""
    sequence: int = field(default_factory=time.monotonic_ns, compare=False)
    """A ledger does not survive a reboot, so the monotonic clock orders all its offers."""


class Publisher:
    """One commit at a time."""

    def __init__(self, plan: WorkerPlan, link: ControlLink, versions: Versions) -> None:
        self._plan, self._link, self._versions = plan, link, versions
        self.failed = False
        """Whether the last commit did."""
        self.committed = KeptFolder()
        """As last heard."""
        self.damaged: set[str] = set()
        """Blobs whose files are to be copied again."""

    def offer(self, ledger: Ledger) -> Offer:
        part = FolderPart(
            node=self._plan.node,
            node_rank=ledger.node_rank,
            sequence=0,
            tree="",
            logs=_bounded(sorted(ledger.logs)),
        )
        if ledger.node_count == 1:
            return Offer(ledger.since, 1, {}, dict(ledger.entries), part)
        own = {checkpoint_of(path) for path in ledger.entries.keys() - ledger.base.keys()}
        newest = {one.series: one.path for one in sorted(filter(None, own))}
        part = replace(
            part,
            unfinished=_bounded(ledger.unfinished),
            deleted=_bounded(ledger.deleted),
            sharded=_bounded(reversed(ledger.sharded)),
            newest=_bounded(newest.values()),
        )
        return Offer(ledger.since, ledger.node_count, ledger.base, dict(ledger.entries), part)

    def publish(self, offer: Offer, generation: int, check: Check) -> None:
        """Return when it is committed, or the run has gone on without it.

        Raises:
            DistroMLError, OSError: it cannot be made durable now.
        """
        try:
            has_base = offer.base and self.committed.since != offer.since
            commit = CommitFolder(
                job_id=self._plan.job_id,
                generation=generation,
                since=offer.since,
                base=self._put(offer.base) if has_base else "",
                node_count=offer.node_count,
                part=replace(offer.part, sequence=offer.sequence, tree=self._put(offer.entries)),
            )
            self.committed = self._link.supply.files(KeepFolder(commit=commit), check)
        except (DistroMLError, OSError):
            self.failed = True
            raise
        self.failed = False

    def _put(self, entries: Entries) -> str:
        tree = tree_of(without_clashes(entries).values())
        self.damaged |= self._versions.hand_over(tree.blobs, verify=self.failed)
        return self._versions.blobs.put_tree(tree)


def _bounded(paths: Iterable[str]) -> tuple[str, ...]:
    taken, room_bytes = [], MAX_PATHS_BYTES
    for path in paths:
        if (room_bytes := room_bytes - len(path.encode()) - 3) >= 0:
            taken.append(path)
    return tuple(taken)
