"""The rank-local state and the input digests that a rank keeps for its primaries and for itself.

A holder stores a primary's backup before it lets the collective complete. So whenever any rank has a result of the default
group, the holders have what each rank put into it, even those that have not received the result.
"""

from __future__ import annotations

import pickle
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.runtime.script.inside.restore.replay.collectives.headers import Backup
from distroml.runtime.script.inside.restore.replay.collectives.holders import (
    holders_among,
    primaries_of,
)
from distroml.runtime.script.inside.restore.replay.collectives.journal import OPENING, Reach
from distroml.runtime.script.inside.restore.replay.collectives.peers import Peers
from distroml.runtime.script.inside.restore.replay.snapshots.replicas import (
    Replicated,
    Versions,
    updated,
)
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Note
from distroml.runtime.training.communication.collectives import Group

KEPT_BOUNDARIES = 2
"""The number of step boundaries whose logs are kept. The newer one's collective may not have completed."""


class Input(NamedTuple):
    """What a rank has put into one collective."""

    digest: int
    notes: bytes = b""


@dataclass
class Record:
    """Everything that is kept for one rank."""

    reach: Reach = (OPENING, 0)
    inputs: dict[int, dict[int, Input]] = field(default_factory=dict)
    """The inputs by step boundary and number."""
    logs: dict[int, Replicated] = field(default_factory=dict)
    """The rank's logs by step boundary, with all their parts."""

    def cut(self, reach: Reach) -> None:
        """Forget the inputs to collectives that no rank has completed. A new process may send others."""
        self.reach = min(self.reach, reach)
        self.logs = {
            boundary: logs for boundary, logs in self.logs.items() if (boundary, 0) < reach
        }
        self.inputs = {
            boundary: {
                number: given for number, given in inputs.items() if (boundary, number) < reach
            }
            for boundary, inputs in self.inputs.items()
        }


class Custody:
    """The records of a rank's primaries, and its own."""

    def __init__(self) -> None:
        self._records: dict[int, Record] = {}
        self._kept_from = OPENING
        self._lock = threading.Lock()
        """Guards the records, since backups arrive while the member's lock is not held."""

    def keep(self, group: Group, boundary: int, number: int, backups: Mapping[int, Backup]) -> None:
        """Store the ``backups`` of this rank and all its primaries for a collective, and forget any former primaries.

        Raises:
            CollectiveBroken: the generation is over, so a recovery may be reading the records.
        """
        with self._lock:
            group.check()
            self._records = {rank: self._records.get(rank) or Record() for rank in backups}
            shared: Versions = {}
            for rank, backup in backups.items():
                record = self._records[rank]
                record.reach = boundary, number + len(backup.digests)
                if boundary >= self._kept_from:
                    inputs = record.inputs.setdefault(boundary, {})
                    for index, digest in enumerate(backup.digests):
                        inputs[number + index] = Input(digest, b"" if index else backup.notes)
                for note in decode_notes(backup.notes):
                    if note.boundary is not None:
                        shared |= _add_logs(record, note.boundary, note, shared)

    def input_of(self, rank: int, boundary: int, number: int) -> Input | None:
        record = self._records.get(rank)
        return None if record is None else record.inputs.get(boundary, {}).get(number)

    def logs_of(self, rank: int, boundary: int) -> Replicated | None:
        record = self._records.get(rank)
        return None if record is None else record.logs.get(boundary)

    def note_of(self, rank: int, boundary: int) -> Note | None:
        """Return the note that ``rank`` sent for ``boundary``, with whole logs in place of their changes."""
        given, logs = self.input_of(rank, boundary, 0), self.logs_of(rank, boundary)
        if given is None or logs is None:
            return None
        note = next(note for note in decode_notes(given.notes) if note.boundary == boundary)
        return msgspec.structs.replace(note, logs=logs.whole())

    def reaches(self) -> tuple[tuple[int, Reach], ...]:
        """Return each rank that has a record here, and how far that goes."""
        with self._lock:
            return tuple((rank, record.reach) for rank, record in self._records.items())

    def drop_before(self, boundary: int) -> None:
        """Drop the inputs before ``boundary``, except those before the first step."""
        with self._lock:
            self._kept_from = max(self._kept_from, boundary)
            for record in self._records.values():
                for older in [older for older in record.inputs if OPENING < older < boundary]:
                    del record.inputs[older]

    def close(self) -> None:
        with self._lock:
            self._records, self._kept_from = {}, 2**62

    def hand_over(self, group: Group, reach: Reach, keepers: Sequence[Sequence[int]]) -> None:
        """Copy records, so that each rank and its holders in this generation have them. All ranks must call this.

        Args:
            reach: the end of the collectives that any rank has completed.
            keepers: for each rank, those whose record of it goes that far.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        peers = Peers(group.sub(group.ranks, "custody"))
        holders = holders_among(peers)
        sent: dict[int, dict[int, Record]] = {}
        for primary, of_primary in enumerate(keepers):
            if of_primary[0] == group.rank:
                for target in {primary, *holders[primary]}.difference(of_primary):
                    sent.setdefault(target, {})[primary] = self._records[primary]
        wanted = [group.rank, *primaries_of(group.rank, holders)]
        sources = {keepers[primary][0] for primary in wanted if group.rank not in keepers[primary]}
        arrived = peers.swap({rank: pickle.dumps(sent[rank]) for rank in sent}, sorted(sources))
        copies = {
            primary: record for data in arrived for primary, record in pickle.loads(data).items()
        }
        with self._lock:
            self._records |= copies
            for record in self._records.values():
                record.cut(reach)


def _add_logs(record: Record, boundary: int, note: Note, shared: Versions) -> Versions:
    """Apply the changes in ``note`` to the record's logs, and return them. Those in ``shared`` are not stored again."""
    known = {
        digest: version
        for logs in record.logs.values()
        for digest, version in logs.versions.items()
    }
    versions = updated(known, note.logs, shared)
    record.logs[boundary] = Replicated(versions, [*note.logs.digests - versions.keys()])
    record.logs = dict(sorted(record.logs.items())[-KEPT_BOUNDARIES:])
    return versions


def decode_notes(data: bytes) -> list[Note]:
    return decode_msgpack(data, type=list[Note]) if data else []
