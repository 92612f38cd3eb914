"""Sends a node's directory snapshots to the agent, which makes them durable and commits them."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from distroml.errors import DistroMLError
from distroml.model import FolderPart, KeptFolder, Pattern, SetAside
from distroml.model.commands import CommitFolder
from distroml.model.trees import tree_of
from distroml.runtime.control.messages import KeepFolder, NeedFolder, WorkerPlan
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.workspace.workdir import agreement
from distroml.runtime.workspace.workdir.backup.ledger import Ledger, Version
from distroml.runtime.workspace.workdir.backup.versions import Versions
from distroml.runtime.workspace.workdir.detection.names import checkpoint_of
from distroml.runtime.workspace.workdir.layout import Check
from distroml.runtime.workspace.workdir.merge import Entries, has_moments, without_clashes
from distroml.runtime.workspace.workdir.older_parts import by_rank

MAX_PATHS_BYTES = 4096
"""Size limit of each list of paths in a commit."""


@dataclass(frozen=True)
class Offer:
    """A point-in-time copy of a working directory's snapshot record, which another thread can safely commit."""

    ledger: Ledger
    sequence: int = field(default_factory=time.monotonic_ns)
    """A monotonic timestamp that orders the offers, which is safe because no ledger survives a reboot."""


def offer_of(ledger: Ledger) -> Offer:
    return Offer(
        replace(
            ledger,
            versions=list(ledger.versions),
            logs=set(ledger.logs),
            set_aside=dict(ledger.set_aside),
        )
    )


class Publisher:
    """Commits a node's directory snapshots through the agent, one commit at a time."""

    def __init__(self, plan: WorkerPlan, link: ControlLink, versions: Versions) -> None:
        self._plan, self._link, self._versions = plan, link, versions
        self._named: list[tuple[Entries, str]] = []
        """The trees of the last commit."""
        self.failed = False
        """Whether the last commit failed."""
        self.committed = KeptFolder()
        """The job's committed folder, as last received from the agent."""
        self.damaged: set[str] = set()
        """Blobs whose files are to be copied again."""

    def publish(
        self,
        offer: Offer,
        generation: int,
        check: Check,
        *,
        is_final: bool = False,
        is_result: bool = False,
    ) -> bool:
        """Commit the directory snapshots in ``offer`` and wait; return False if the run has continued without them.

        See ``KeepFolder`` for the flags.

        Raises:
            DistroMLError, OSError: the files cannot be made durable now.
        """
        try:
            request = KeepFolder(
                commit=self._commit_of(offer, generation), is_final=is_final, is_result=is_result
            )
            self.committed = self._link.supply.files(request, check).folder
        except (DistroMLError, OSError):
            self.failed, self._named = True, []
            raise
        self.failed = False
        own = self._own_part()
        return own is not None and own.sequence >= offer.sequence

    def listen(self, check: Check) -> None:
        """Refresh ``committed`` to include the other nodes' commits."""
        self.committed = self._link.supply.files(
            NeedFolder(index=0, with_blobs=False), check
        ).folder

    def awaits_base(self, ledger: Ledger, check: Check) -> bool:
        """Return whether this node must wait for rank 0's node to commit the files that all nodes started from.

        A node without the other ranks' checkpoint shards would have to fetch them to commit those files itself.
        """
        if ledger.lacks_shards and self.committed.since < ledger.since:
            self.listen(check)
        return ledger.lacks_shards and self.committed.since < ledger.since

    def awaited(self) -> object:
        """Return a token that identifies the nodes' newest snapshots, or None if they form a consistent cut."""
        histories = agreement.histories_of(self.committed)
        if not has_moments(self.committed) or agreement.agreed(histories) == agreement.newest(
            histories
        ):
            return None
        return [history[-1].since_s for history in histories if history]

    def agreed_entries(self) -> Entries | None:
        """Return this node's committed files that a restart would use if the node were lost.

        Returns None if there is no consistent cut, or if its files are not in the last commit.
        """
        folder, own = self.committed, self._own_part()
        histories = agreement.histories_of(folder)
        choice = agreement.agreed(histories)
        if choice is not None and agreement.may_have_continued(histories, choice):
            choice = agreement.fallback(histories, choice)
        if own is None or choice is None:
            return None
        tree = own.moments[choice[folder.parts.index(own)]].tree
        return next((entries for entries, name in self._named if name == tree), None)

    def needed(self, ledger: Ledger) -> list[Version]:
        """Return the directory snapshots that a restart may still roll back to."""
        moments, own = ledger.moments, self._own_part()
        agreed_at = len(moments) - 1
        if ledger.node_count > 1 and (own is None or own.moments):
            agreed_at, folder = 0, self.committed
            choice = agreement.agreed(agreement.histories_of(folder))
            if own and choice and folder.since == ledger.since:
                since_s = own.moments[choice[folder.parts.index(own)]].since_s
                agreed_at = next(
                    (at for at, moment in enumerate(moments) if moment.since_s == since_s), 0
                )
        return [ledger.versions[at] for at in agreement.needed(moments, agreed_at)]

    def _own_part(self) -> FolderPart | None:
        return next((part for part in self.committed.parts if part.node == self._plan.node), None)

    def _commit_of(self, offer: Offer, generation: int) -> CommitFolder:
        ledger, before, named = offer.ledger, self._named, []

        def put(entries: Entries) -> str:
            name = next((name for known, name in before if known is entries), "")
            if name not in self.committed.trees:
                name = self._put(entries)
            named.append((entries, name))
            return name

        moments = tuple(
            replace(version.moment, tree=put(version.entries)) for version in ledger.versions
        )
        has_base = ledger.node_count > 1 and ledger.base and self.committed.since != ledger.since
        written = ledger.entries.keys() - ledger.base.keys()
        commit = CommitFolder(
            job_id=self._plan.job_id,
            generation=generation,
            since=ledger.since,
            base=put(ledger.base) if has_base else "",
            node_count=ledger.node_count,
            part=FolderPart(
                node=self._plan.node,
                node_rank=ledger.node_rank,
                sequence=offer.sequence,
                tree=moments[-1].tree,
                newest=_bounded(_newest_directories(written)),
                sharded=_bounded(by_rank(written, ledger.ranks) if ledger.node_count > 1 else ()),
                logs=_bounded(sorted(ledger.logs)),
                moments=moments,
                fallback="" if ledger.fallback is None else put(ledger.fallback),
                saves=_bounded_patterns(ledger.saves),
                inherited_ns=ledger.inherited_ns,
                copies_shards=ledger.node_rank > 0,
            ),
            set_aside=tuple(
                SetAside(tree=put(entries), is_export=is_export)
                for is_export, entries in ledger.set_aside_trees.items()
            ),
        )
        self._named = named
        return commit

    def _put(self, entries: Entries) -> str:
        tree = tree_of(without_clashes(entries).values())
        self.damaged |= self._versions.hand_over(tree.blobs, verify=self.failed)
        return self._versions.blobs.put_tree(tree)


def _newest_directories(paths: Iterable[str]) -> Iterable[str]:
    own = set(map(checkpoint_of, paths))
    return {save.series: save.path for save in sorted(filter(None, own))}.values()


def _bounded(paths: Iterable[str]) -> tuple[str, ...]:
    taken, room_bytes = [], MAX_PATHS_BYTES
    for path in paths:
        if (room_bytes := room_bytes - len(path.encode()) - 3) >= 0:
            taken.append(path)
    return tuple(taken)


def _bounded_patterns(patterns: list[Pattern]) -> tuple[Pattern, ...]:
    """Return the newest save patterns that fit in ``MAX_PATHS_BYTES``."""
    while len(repr(patterns).encode()) > MAX_PATHS_BYTES:
        patterns = patterns[1:]
    return tuple(patterns)
