"""The in-memory Raft log, and the disk operations that make it durable.

This module does no I/O: each change updates the entries and queues an operation. At the end of a turn, the driver
performs the operations in order (`storage.directory`) before sending the turn's messages. `apply_record` replays the
same changes, so recovery after a crash yields the result of some prefix of the operations.
"""

from __future__ import annotations

import msgspec

from distroml.consensus.raft.messages import NO_OP, REGULAR, Entry, Number
from distroml.consensus.raft.snapshot import Snapshot
from distroml.consensus.raft.types import SafetyViolation, StorageCorrupt

FIRST_INDEX = 1
"""Index of the anchor of an empty log: the library's own no-op, identical on every node."""


class EntryRecord(msgspec.Struct, frozen=True, array_like=True, tag=1):
    command: bytes
    index: Number
    term: Number


class TermRecord(msgspec.Struct, frozen=True, array_like=True, tag=2):
    term: Number
    vote: str | None


class TruncateRecord(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A record that removes the entry at `first_removed` and all later ones."""

    first_removed: Number


class AnchorRecord(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A record that resets the log to the position (index, term), which a Raft snapshot covers."""

    index: Number
    term: Number


class ProvenRecord(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """A record that this voter has lost no state, or has recovered it all (see `voter_proofs`)."""


class NonceRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag=6):
    """A record of the nonce that distinguishes this data directory from the voter's earlier ones."""

    nonce: Number
    held: dict[str, Number] = {}
    """The `LogImage.held` table, stored here as older versions skip unknown fields but not records."""


Record = EntryRecord | TermRecord | TruncateRecord | AnchorRecord | ProvenRecord | NonceRecord


class LogImage(msgspec.Struct):
    """The contents of the log file.

    `entries[0]` is the *anchor*: the index and term just before the first retained entry. It is never sent or applied.
    """

    entries: list[Entry]
    term: int
    vote: str | None
    proven: bool
    nonce: int = 0
    """The data directory's nonce, or 0 if it has none. A proven directory needs none."""
    held: dict[str, int] = {}
    """The highest committed index that each voter, including this one, has held (see `rollbacks`)."""

    @property
    def anchor_index(self) -> int:
        return self.entries[0][1]

    @property
    def last_index(self) -> int:
        return self.entries[-1][1]

    @property
    def last_term(self) -> int:
        return self.entries[-1][2]

    def copy(self) -> LogImage:
        return LogImage(
            list(self.entries), self.term, self.vote, self.proven, self.nonce, self.held
        )


def blank_image() -> LogImage:
    return LogImage(entries=[(NO_OP, FIRST_INDEX, 0)], term=0, vote=None, proven=False)


def image_records(image: LogImage) -> list[Record]:
    """Return the records that rebuild `image` from an empty log."""
    anchor = image.entries[0]
    records: list[Record] = [AnchorRecord(anchor[1], anchor[2]), TermRecord(image.term, image.vote)]
    if image.proven:
        records.append(ProvenRecord())
    if image.nonce or image.held:
        records.append(NonceRecord(image.nonce, image.held))
    records.extend(EntryRecord(*entry) for entry in image.entries[1:])
    return records


def apply_record(image: LogImage, record: Record) -> None:
    """Replay a record onto `image`. Raises StorageCorrupt if it contradicts the earlier records."""
    match record:
        case EntryRecord():
            if record.index != image.last_index + 1 or record.term < image.last_term:
                raise StorageCorrupt(
                    f"entry {record.index} of term {record.term} cannot follow "
                    f"entry {image.last_index} of term {image.last_term}"
                )
            image.entries.append((record.command, record.index, record.term))
        case TermRecord():
            if record.term < image.term:
                raise StorageCorrupt(f"term went back from {image.term} to {record.term}")
            image.term, image.vote = record.term, record.vote
        case TruncateRecord():
            keep = record.first_removed - image.anchor_index
            if not 1 <= keep <= len(image.entries):
                raise StorageCorrupt(f"truncation at {record.first_removed} is outside the log")
            del image.entries[keep:]
        case AnchorRecord():
            image.entries = [(NO_OP, record.index, record.term)]
        case ProvenRecord():
            image.proven = True
        case NonceRecord():
            image.nonce, image.held = record.nonce, record.held


class AppendRecords(msgspec.Struct, frozen=True):
    """A disk operation that durably appends one batch of records to the log file."""

    records: list[Record]


class StoreSnapshot(msgspec.Struct, frozen=True):
    """A disk operation that durably stores a Raft snapshot without changing the log."""

    snapshot: Snapshot


class RewriteLog(msgspec.Struct, frozen=True):
    """A disk operation that atomically replaces the log file with `image`."""

    image: LogImage


class Quarantine(msgspec.Struct, frozen=True):
    """A disk operation that marks the log as unusable, so that no node starts with it again."""

    reason: str


DiskOp = AppendRecords | StoreSnapshot | RewriteLog | Quarantine


class RaftLog:
    """The in-memory entries, term and vote of one node, with the pending writes that persist them.

    A *position* is an offset into `entries`; an *index* is a Raft log index.
    """

    def __init__(self, image: LogImage) -> None:
        self._image = image
        self._ops: list[DiskOp] = []
        self._pending: list[Record] = []
        self.payload_bytes = sum(len(entry[0]) for entry in image.entries)
        self.special: tuple[Entry, ...] = tuple(
            entry for entry in image.entries if entry[0] != NO_OP and entry[0][:1] != REGULAR
        )
        """The entries that are neither commands nor plain no-ops: memberships and `voter_proofs`."""
        self.durable_index = image.last_index
        """The last index on disk. Valid during a turn, since the previous turn's writes have finished."""

    @property
    def entries(self) -> list[Entry]:
        return self._image.entries

    @property
    def anchor_index(self) -> int:
        return self._image.entries[0][1]

    @property
    def last_index(self) -> int:
        return self._image.entries[-1][1]

    @property
    def last_term(self) -> int:
        return self._image.entries[-1][2]

    @property
    def term(self) -> int:
        return self._image.term

    @property
    def vote(self) -> str | None:
        return self._image.vote

    @property
    def proven(self) -> bool:
        return self._image.proven

    @property
    def nonce(self) -> int:
        return self._image.nonce

    @property
    def held(self) -> dict[str, int]:
        return self._image.held

    @property
    def blank(self) -> bool:
        """Whether the log has never had an entry or a Raft snapshot."""
        return self.last_index == FIRST_INDEX

    @property
    def has_had_commands(self) -> bool:
        """Whether the log has a command for the state machine, or a Raft snapshot."""
        commands = (command for command, *_ in self.entries if command[:1] == REGULAR)
        return self.anchor_index > FIRST_INDEX or any(commands)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is outside the log."""
        position = index - self.anchor_index
        if 0 <= position < len(self._image.entries):
            return self._image.entries[position][2]
        return None

    def slice(self, first: int, limit_bytes: int, limit_entries: int) -> list[Entry]:
        """Return entries from index `first` up to either limit. The first entry may exceed `limit_bytes`."""
        start = first - self.anchor_index
        entries = self._image.entries[start : start + limit_entries]
        size_bytes = 0
        for count, entry in enumerate(entries):
            size_bytes += len(entry[0])
            if size_bytes > limit_bytes and count > 0:
                return entries[:count]
        return entries

    def append(self, command: bytes, index: int, term: int) -> None:
        if index != self.last_index + 1 or term < self.last_term:
            raise SafetyViolation(
                f"append of {index}/{term} behind {self.last_index}/{self.last_term}"
            )
        self._image.entries.append((command, index, term))
        self.payload_bytes += len(command)
        self._pending.append(EntryRecord(command, index, term))
        if command[:1] != REGULAR and command != NO_OP:
            self.special += ((command, index, term),)

    def truncate_from(self, index: int) -> None:
        """Remove the entry at `index` and all later ones."""
        position = index - self.anchor_index
        if position < 1:
            raise SafetyViolation(f"truncation at {index} reaches the anchor {self.anchor_index}")
        removed = self._image.entries[position:]
        if removed:
            del self._image.entries[position:]
            self.payload_bytes -= sum(len(entry[0]) for entry in removed)
            self._pending.append(TruncateRecord(index))
            self.special = tuple(entry for entry in self.special if entry[1] < index)

    def set_term(self, term: int, vote: str | None) -> None:
        if term < self.term:
            raise SafetyViolation(f"term would go back from {self.term} to {term}")
        if (term, vote) == (self.term, self.vote):
            return
        self._image.term, self._image.vote = term, vote
        self._pending.append(TermRecord(term, vote))

    def set_proven(self) -> None:
        if not self.proven:
            self._image.proven = True
            self._pending.append(ProvenRecord())

    def set_nonce(self, nonce: int) -> None:
        self._image.nonce = nonce
        self._pending.append(NonceRecord(nonce, self.held))

    def set_held(self, held: dict[str, int]) -> None:
        self._image.held = held
        self._pending.append(NonceRecord(self.nonce, held))

    def disprove(self, nonce: int) -> None:
        """Stop counting this voter toward quorums after data loss, and give its directory a new nonce."""
        self._image.proven, self._image.nonce = False, nonce
        self._flush_pending()
        self._ops.append(RewriteLog(self._image.copy()))

    def compact(self, snapshot: Snapshot, anchor_index: int) -> None:
        """Drop the entries below `anchor_index`. On disk, `snapshot` is stored before they are removed."""
        position = anchor_index - self.anchor_index
        if not 0 <= position < len(self._image.entries) or anchor_index > snapshot.index:
            raise SafetyViolation(f"compaction to {anchor_index} is outside snapshot or log")
        removed = self._image.entries[: position + 1]  # the new anchor loses its command too
        _, index, term = self._image.entries[position]
        self._image.entries = [(NO_OP, index, term), *self._image.entries[position + 1 :]]
        self.payload_bytes -= sum(len(entry[0]) for entry in removed) - len(NO_OP)
        self._replace(snapshot)

    def reset_to(self, snapshot: Snapshot) -> None:
        """Reset the log to just the position of `snapshot`."""
        self._image.entries = [(NO_OP, snapshot.index, snapshot.term)]
        self.payload_bytes = 0
        self._replace(snapshot)

    def _replace(self, snapshot: Snapshot) -> None:
        self.special = tuple(e for e in self.special if self.anchor_index < e[1] <= self.last_index)
        self._flush_pending()
        self._ops.append(StoreSnapshot(snapshot))
        self._ops.append(RewriteLog(self._image.copy()))

    def _flush_pending(self) -> None:
        if self._pending:
            self._ops.append(AppendRecords(self._pending))
            self._pending = []

    def take_ops(self) -> list[DiskOp]:
        """Return and clear the disk operations that must complete, in order, before messages are sent."""
        self._flush_pending()
        ops, self._ops = self._ops, []
        self.durable_index = self._image.entries[-1][1]
        return ops
