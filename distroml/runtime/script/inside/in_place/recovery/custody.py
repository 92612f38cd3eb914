"""The rank-local state and the input digests that a rank keeps for its wards and for itself.

A holder stores a ward's parcel before it lets the collective complete. So whenever any rank has a result of the default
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
from distroml.runtime.script.inside.in_place.collectives.headers import Parcel
from distroml.runtime.script.inside.in_place.collectives.holders import holders_among, wards_of
from distroml.runtime.script.inside.in_place.collectives.journal import OPENING, Reach
from distroml.runtime.script.inside.in_place.collectives.peers import Peers
from distroml.runtime.script.inside.in_place.state.replicas import Replicated, Versions, updated
from distroml.runtime.script.inside.in_place.state.snapshot import Note
from distroml.runtime.training.communication.collectives import Group

KEPT_TOPS = 2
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
        self.logs = {top: logs for top, logs in self.logs.items() if (top, 0) < reach}
        self.inputs = {
            top: {number: given for number, given in inputs.items() if (top, number) < reach}
            for top, inputs in self.inputs.items()
        }


class Custody:
    """The records of a rank's wards, and its own."""

    def __init__(self) -> None:
        self._records: dict[int, Record] = {}
        self._kept_from = OPENING
        self._lock = threading.Lock()
        """Guards the records, since parcels arrive while the member's lock is not held."""

    def keep(self, group: Group, top: int, number: int, parcels: Mapping[int, Parcel]) -> None:
        """Store the ``parcels`` of this rank and all its wards for a collective, and forget any former wards.

        Raises:
            CollectiveBroken: the generation is over, so a recovery may be reading the records.
        """
        with self._lock:
            group.check()
            self._records = {rank: self._records.get(rank) or Record() for rank in parcels}
            shared: Versions = {}
            for rank, parcel in parcels.items():
                record = self._records[rank]
                record.reach = top, number + len(parcel.digests)
                if top >= self._kept_from:
                    inputs = record.inputs.setdefault(top, {})
                    for index, digest in enumerate(parcel.digests):
                        inputs[number + index] = Input(digest, b"" if index else parcel.notes)
                for note in decode_notes(parcel.notes):
                    if note.top is not None:
                        shared |= _add_logs(record, note.top, note, shared)

    def input_of(self, rank: int, top: int, number: int) -> Input | None:
        record = self._records.get(rank)
        return None if record is None else record.inputs.get(top, {}).get(number)

    def logs_of(self, rank: int, top: int) -> Replicated | None:
        record = self._records.get(rank)
        return None if record is None else record.logs.get(top)

    def note_of(self, rank: int, top: int) -> Note | None:
        """Return the note that ``rank`` sent for step boundary ``top``, with whole logs in place of their changes."""
        given, logs = self.input_of(rank, top, 0), self.logs_of(rank, top)
        if given is None or logs is None:
            return None
        note = next(note for note in decode_notes(given.notes) if note.top == top)
        return msgspec.structs.replace(note, logs=logs.whole())

    def reaches(self) -> tuple[tuple[int, Reach], ...]:
        """Return each rank that has a record here, and how far that goes."""
        with self._lock:
            return tuple((rank, record.reach) for rank, record in self._records.items())

    def drop_before(self, top: int) -> None:
        """Drop the inputs before step boundary ``top``, except those before the first step."""
        with self._lock:
            self._kept_from = max(self._kept_from, top)
            for record in self._records.values():
                for older in [older for older in record.inputs if OPENING < older < top]:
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
        for ward, of_ward in enumerate(keepers):
            if of_ward[0] == group.rank:
                for target in {ward, *holders[ward]}.difference(of_ward):
                    sent.setdefault(target, {})[ward] = self._records[ward]
        wanted = [group.rank, *wards_of(group.rank, holders)]
        sources = {keepers[ward][0] for ward in wanted if group.rank not in keepers[ward]}
        arrived = peers.swap({rank: pickle.dumps(sent[rank]) for rank in sent}, sorted(sources))
        copies = {ward: record for data in arrived for ward, record in pickle.loads(data).items()}
        with self._lock:
            self._records |= copies
            for record in self._records.values():
                record.cut(reach)


def _add_logs(record: Record, top: int, note: Note, shared: Versions) -> Versions:
    """Apply the changes in ``note`` to the record's logs, and return them. Those in ``shared`` are not stored again."""
    known = {
        digest: version
        for logs in record.logs.values()
        for digest, version in logs.versions.items()
    }
    versions = updated(known, note.logs, shared)
    record.logs[top] = Replicated(versions, [*note.logs.digests - versions.keys()])
    record.logs = dict(sorted(record.logs.items())[-KEPT_TOPS:])
    return versions


def decode_notes(data: bytes) -> list[Note]:
    return decode_msgpack(data, type=list[Note]) if data else []
