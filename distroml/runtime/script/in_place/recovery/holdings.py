"""What a rank keeps for a recovery, and how that gets to other ranks."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from distroml.errors import DistroMLError
from distroml.runtime.script.in_place.collectives.journal import OPENING, Entry, Journal, Section
from distroml.runtime.script.in_place.recovery.plan import FORMAT, TOO_EARLY, Resume, Standing
from distroml.runtime.script.in_place.recovery.transfer import send_value
from distroml.runtime.script.in_place.state.snapshot import Note, Snapshot, Tensors
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.striped_transfer import MAX_SENDERS

WORLD = "world"
"""The name of the default group, whose collectives carry the notes."""


class Holdings:
    """The kept results, and the snapshots of the last two tops."""

    def __init__(self) -> None:
        self.journal = Journal()
        self.snapshots: dict[int, Snapshot] = {}
        self.top = OPENING
        """The last that the script has passed, or the one at which it is to resume."""
        self.lack = TOO_EARLY
        """Why it has no snapshot, while that is so."""
        self.tensors: Callable[[int], Tensors | None] = lambda top: None
        """Gives those of the snapshot of a top; None if they are not to be had."""

    def drop_before(self, top: int, *, reuses: bool = False) -> None:
        self.snapshots = {one: kept for one, kept in self.snapshots.items() if one >= top}
        self.journal.drop_before(top, reuses=reuses)

    def close(self) -> None:
        """Keep nothing any more."""
        self.snapshots, self.tensors = {}, lambda top: None
        self.journal.close()

    def note_of(self, rank: int, top: int) -> Note | None:
        """They travel with the first collective after their top."""
        entry = self.journal.find((WORLD, top), 0)
        notes = decode_notes(entry.notes[rank]) if entry else []
        return next((one for one in notes if one.top == top), None)

    def standing(self, *, is_new: bool, obstacle: str) -> Standing:
        sections = self.journal.sections
        trained = self.journal.last_trained
        usable = tuple(top for top in self.snapshots if self.tensors(top) is not None)
        return Standing(
            is_new=is_new,
            top=self.top,
            kept_from=self.journal.kept_from,
            snapshots=usable,
            noted=tuple(top for name, top in sections if name == WORLD and self.note_of(0, top)),
            trained=OPENING if trained is None and self.journal.has_seen_gradients else trained,
            results=tuple((section, len(each)) for section, each in sections.items()),
            obstacle=obstacle,
            format=FORMAT,
            has_changed=len(usable) < len(self.snapshots),
        )

    def exchange(self, group: RankGroup, plan: Resume, on_progress: Callable[[int], None]) -> None:
        """Carry out a plan, with all ranks. A newcomer takes nothing unless it gets all.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        arrived: dict[Section, list[Entry]] = {}
        for source, targets, sections in plan.deliveries:
            own = {one: self.journal.sections.get(one) for one in sections}
            arrived.update(send_value(group, own.copy, [source], targets, on_progress) or {})
        holders = [plan.source, *plan.helpers][:MAX_SENDERS]
        state = send_value(
            group, lambda: self._state_at(plan.top), holders, plan.newcomers, on_progress
        )
        if group.rank == plan.source and plan.newcomers:
            self._state_at(plan.top)  # the script has run on while its tensors were read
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
