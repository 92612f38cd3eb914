"""The data that a rank stores for a recovery, and its transfer to other ranks."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from distroml.errors import DistroMLError
from distroml.runtime.script.in_place.collectives.journal import OPENING, Entry, Journal, Section
from distroml.runtime.script.in_place.recovery.plan import FORMAT, TOO_EARLY, RankSummary, Resume
from distroml.runtime.script.in_place.recovery.transfer import send_value
from distroml.runtime.script.in_place.state.snapshot import Note, Snapshot, Tensors
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.striped_transfer import MAX_SENDERS

WORLD = "world"
"""The name of the default process group, whose collectives also carry each rank's state and checksums."""


class Holdings:
    """A rank's recovery data: the journal, and the memory snapshots of the last two step boundaries."""

    def __init__(self) -> None:
        self.journal = Journal()
        self.snapshots: dict[int, Snapshot] = {}
        self.top = OPENING
        """The last step boundary that the script passed, or the one at which a replacement process will resume."""
        self.lack = TOO_EARLY
        """The reason to report for a restart while there is no memory snapshot."""
        self.tensors: Callable[[int], Tensors | None] = lambda top: None
        """A callback that returns the tensors of a step boundary's snapshot, or None if they are unavailable."""

    def drop_before(self, top: int, *, reuses: bool = False) -> None:
        self.snapshots = {
            boundary: snapshot for boundary, snapshot in self.snapshots.items() if boundary >= top
        }
        self.journal.drop_before(top, reuses=reuses)

    def close(self) -> None:
        """Drop all snapshots and close the journal."""
        self.snapshots, self.tensors = {}, lambda top: None
        self.journal.close()

    def note_of(self, rank: int, top: int) -> Note | None:
        """Return the per-rank state and checksums that ``rank`` sent for step boundary ``top``, if they are journaled."""
        entry = self.journal.find((WORLD, top), 0)
        notes = decode_notes(entry.notes[rank]) if entry else []
        return next((note for note in notes if note.top == top), None)

    def standing(self, *, is_new: bool, obstacle: str) -> RankSummary:
        """Return a summary of this rank's recovery data, from which the ranks plan a recovery."""
        sections = self.journal.sections
        trained = self.journal.last_trained
        usable = tuple(top for top in self.snapshots if self.tensors(top) is not None)
        return RankSummary(
            is_new=is_new,
            step_boundary=self.top,
            kept_from=self.journal.kept_from,
            snapshots=usable,
            noted=tuple(top for name, top in sections if name == WORLD and self.note_of(0, top)),
            trained=OPENING if trained is None and self.journal.has_seen_gradients else trained,
            results=tuple((section, len(entries)) for section, entries in sections.items()),
            obstacle=obstacle,
            format=FORMAT,
            has_changed=len(usable) < len(self.snapshots),
        )

    def exchange(self, group: RankGroup, plan: Resume, on_progress: Callable[[int], None]) -> None:
        """Transfer journal entries and the snapshot as planned, on all ranks. A replacement process applies all or
        nothing.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        arrived: dict[Section, list[Entry]] = {}
        for source, targets, sections in plan.deliveries:
            own = {section: self.journal.sections.get(section) for section in sections}
            arrived.update(send_value(group, own.copy, [source], targets, on_progress) or {})
        holders = [plan.source, *plan.helpers][:MAX_SENDERS]
        state = send_value(
            group, lambda: self._state_at(plan.top), holders, plan.newcomers, on_progress
        )
        if group.rank == plan.source and plan.newcomers:
            self._state_at(plan.top)  # raises if the script changed its tensors during the transfer
        self.journal.merge(arrived)
        if group.rank in plan.newcomers:
            snapshot, tensors = state
            self.snapshots, self.tensors = {plan.top: snapshot}, lambda top: tensors
            self.top = plan.top
            self.journal.drop_before(plan.top)

    def _state_at(self, top: int) -> tuple[Snapshot, Tensors]:
        if (tensors := self.tensors(top)) is None:
            raise DistroMLError("the script has changed its weights while they were being sent")
        return self.snapshots[top], tensors


def decode_notes(data: bytes) -> list[Note]:
    return msgspec.msgpack.decode(data, type=list[Note]) if data else []
