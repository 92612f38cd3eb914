"""The data that a rank stores for a recovery, and its transfer to other ranks."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import partial

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import GivenUp, Obstacle
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.restore.replay.collectives.journal import (
    OPENING,
    Entry,
    Journal,
    Section,
)
from distroml.runtime.script.inside.restore.replay.collectives.operation import BETWEEN_GPUS
from distroml.runtime.script.inside.restore.replay.recovery.custody import Custody
from distroml.runtime.script.inside.restore.replay.recovery.gpus import (
    Gather,
    Gpu,
    Landing,
    homes_of,
)
from distroml.runtime.script.inside.restore.replay.recovery.plan import FORMAT, RankSummary, Resume
from distroml.runtime.script.inside.restore.replay.recovery.reserve import Reserve
from distroml.runtime.script.inside.restore.replay.recovery.transfer import send_value
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Snapshot, Tensors
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.runtime.training.recovery.striped_transfer import MAX_SENDERS

WORLD = "world"
"""The name of the default process group, whose collectives also carry each rank's state and checksums."""
OVER_GLOO = "the state reaches the new process over Gloo, which is slower than from GPU to GPU"


class Part(Enum):
    """What a newcomer receives, in the order in which its script needs it."""

    OPENING = 1
    """The results of the collectives before the first step."""
    STATE = 2
    """The snapshot, and the results since."""

    @classmethod
    def of(cls, section: Section) -> Part:
        return cls.OPENING if section[1] == OPENING else cls.STATE


class Holdings:
    """A rank's recovery data: the journal, its primaries' state, and the memory snapshots of the last two step boundaries."""

    def __init__(self) -> None:
        self.journal, self.custody = Journal(), Custody()
        self.snapshots: dict[int, Snapshot] = {}
        self.boundary = OPENING
        """The last step boundary that the script passed, or the one at which a replacement process will resume."""
        self.lack = GivenUp.TOO_EARLY()
        """The obstacle to a recovery while there is no memory snapshot."""
        self.tensors: Callable[[int], Tensors | None] = lambda boundary: None
        """A callback that returns the tensors of a step boundary's snapshot, or None if they are unavailable."""
        self.gpu = Gpu()
        self.resume_point = 0, b""
        """The step and the pickled position at which a replacement process will resume."""
        self.landing: Landing | None = None
        """The memory that a replacement process offers while its script waits for the state."""
        self.reserve = Reserve()
        """The host memory for the next state that arrives."""

    def drop_before(self, boundary: int, *, reuses: bool = False) -> None:
        self.snapshots = {
            number: snapshot for number, snapshot in self.snapshots.items() if number >= boundary
        }
        self.journal.drop_before(boundary, reuses=reuses)
        self.custody.drop_before(boundary)

    def close(self) -> None:
        """Drop all snapshots and close the journal."""
        self.snapshots, self.tensors = {}, lambda boundary: None
        self.journal.close()
        self.custody.close()

    def is_noted(self, boundary: int) -> bool:
        """Return whether the journal shows that all ranks have sent their notes for ``boundary``."""
        entry = self.journal.find((WORLD, boundary), 0)
        return (
            entry is not None
            and entry.comparison is not None
            and boundary in entry.comparison.boundaries
        )

    def standing(self, *, is_new: bool, obstacle: Obstacle | None) -> RankSummary:
        """Return a summary of this rank's recovery data, from which the ranks plan a recovery."""
        held = self.custody.reaches()
        if is_new:  # after an interrupted transfer, only its records are complete
            return RankSummary(is_new=True, held=held, obstacle=obstacle, format=FORMAT)
        sections = self.journal.sections
        trained = self.journal.last_trained
        ends = [
            (boundary, len(entries))
            for (name, boundary), entries in sections.items()
            if name == WORLD
        ]
        usable = {
            boundary: tensors for boundary in self.snapshots if (tensors := self.tensors(boundary))
        }
        return RankSummary(
            is_new=False,
            step_boundary=self.boundary,
            kept_from=self.journal.kept_from,
            snapshots=tuple(usable),
            noted=tuple(
                boundary for name, boundary in sections if name == WORLD and self.is_noted(boundary)
            ),
            reach=max(ends, default=(OPENING, 0)),
            held=held,
            trained=OPENING if trained is None and self.journal.has_seen_gradients else trained,
            results=tuple((section, len(entries)) for section, entries in sections.items()),
            obstacle=obstacle,
            format=FORMAT,
            has_changed=len(usable) < len(self.snapshots),
            has_gpu=self.gpu.device is not None,
            weights_bytes=max((tensors.weights_bytes for tensors in usable.values()), default=0),
        )

    def exchange(self, group: RankGroup, plan: Resume, on_progress: Callable[[int], None]) -> None:
        """Transfer over Gloo, on all ranks, what the plan does not leave to ``hand_over``.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        self.custody.hand_over(group, plan.reach, plan.keepers)
        gloo = Delivery(on_progress=on_progress)
        missing = self._send_sections(
            group, plan, gloo, lambda section, at, entry: at >= plan.common.get(section, 0)
        )
        self.journal.merge(missing)
        if not plan.newcomers:
            return
        if plan.through_gpus:
            self._send_outline(group, plan, gloo)
            return
        if group.rank == plan.source and plan.is_large and (self.gpu.device or self.gpu.why_unused):
            _say_why_gloo(self.gpu.why_unused or "an earlier new process has chosen no GPU yet")
        for part in Part:
            self._send_part(group, plan, part, gloo)

    def hand_over(
        self,
        group: RankGroup,
        plan: Resume,
        part: Part,
        gather: Gather,
        on_progress: Callable[[int], None],
    ) -> None:
        """Transfer a part from GPU to GPU if possible, on all ranks. The newcomers' scripts must be waiting for it.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        sources = (source for source, _, _ in plan.deliveries)
        parties = [*_holders(plan), *sources, *plan.newcomers]
        gloo = Delivery(on_progress=on_progress)
        with self.gpu.delivering(group, gather, parties, gloo) as delivery:
            if self.gpu.why_gloo and part is Part.STATE and group.rank == plan.source:
                _say_why_gloo(self.gpu.why_gloo)
            self._send_part(group, plan, part, delivery)

    def _send_outline(self, group: RankGroup, plan: Resume, gloo: Delivery) -> None:
        """Send what a newcomer's script needs before it has chosen a GPU."""
        opening = self._send_sections(
            group,
            plan,
            gloo,
            lambda _, at, entry: BETWEEN_GPUS not in entry.signature,
            Part.OPENING,
        )
        point = send_value(
            group,
            lambda: _point_of(self.snapshots[plan.boundary]),
            [plan.source],
            plan.newcomers,
            gloo,
        )
        if group.rank in plan.newcomers:
            self.journal.merge(opening)
            self.boundary, self.resume_point = plan.boundary, point

    def _send_part(self, group: RankGroup, plan: Resume, part: Part, delivery: Delivery) -> None:
        """Send a part to the newcomers, each of which applies all or nothing of it."""
        arrived = self._send_sections(group, plan, delivery, lambda *_: True, part)
        if part is Part.STATE:
            reserve, self.reserve = self.reserve, Reserve()
            state = send_value(
                group,
                lambda: self._state_at(plan.boundary),
                _holders(plan),
                plan.newcomers,
                delivery,
                homes_of=lambda state: homes_of(state[1]),
                landing=self.landing,
                reserve=reserve,
            )
            if group.rank == plan.source:
                # This raises if the script has changed its tensors meanwhile.
                self._state_at(plan.boundary)
        if group.rank not in plan.newcomers:
            return
        self.journal.sections.update(arrived)  # an outline lacks results
        self.journal.merge(arrived)
        if part is Part.STATE:
            snapshot, tensors = state
            self.snapshots, self.tensors = {plan.boundary: snapshot}, lambda boundary: tensors
            self.boundary, self.resume_point = plan.boundary, _point_of(snapshot)
            self.journal.drop_before(plan.boundary)

    def _send_sections(
        self,
        group: RankGroup,
        plan: Resume,
        delivery: Delivery,
        has_result: Callable[[Section, int, Entry], bool],
        part: Part | None = None,
    ) -> dict[Section, list[Entry]]:
        """Send the newcomers the journal sections of ``part``, or without one the survivors those that they lack.

        Return what this rank has received. Only the entries that ``has_result`` selects travel with their results.
        """

        def entries_of(sections: list[Section]) -> dict[Section, list[Entry]]:
            return {
                section: [
                    entry if has_result(section, at, entry) else entry._replace(result=None)
                    for at, entry in enumerate(self.journal.sections[section])
                ]
                for section in sections
            }

        arrived: dict[Section, list[Entry]] = {}
        for source, lacking, planned in plan.deliveries:
            targets = [rank for rank in lacking if (rank in plan.newcomers) == (part is not None)]
            if sections := [section for section in planned if part in (None, Part.of(section))]:
                value = partial(entries_of, sections)
                arrived.update(send_value(group, value, [source], targets, delivery) or {})
        return arrived

    def _state_at(self, boundary: int) -> tuple[Snapshot, Tensors]:
        if (tensors := self.tensors(boundary)) is None:
            raise DistroMLError("the script has changed its weights while they were being sent")
        return self.snapshots[boundary], tensors


def _say_why_gloo(reason: str) -> None:
    say(f"distroml: {OVER_GLOO}, since {reason}")


def _holders(plan: Resume) -> list[int]:
    return [plan.source, *plan.helpers][:MAX_SENDERS]


def _point_of(snapshot: Snapshot) -> tuple[int, bytes]:
    return snapshot.step, snapshot.position
