"""What a rank offers for a rehearsal: its journal up to the first step, and the inputs of its first steps."""

from __future__ import annotations

from contextlib import suppress

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.recorded import Recording
from distroml.runtime.script.inside.restore.replay.collectives.journal import Journal
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Snapshots
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.training.recovery.striped_transfer import STRIPED_TENSOR_BYTES

DRY_STEPS = 2
"""The number of steps that a rehearsal runs. ``torch.compile`` compiles again if the second has other shapes."""
MAX_INPUT_BYTES = 24 * 2**20
"""The size limit for the input of a dry step."""


class Recorder:
    """The maker of one process's recording, which it offers to its worker after its first steps."""

    def __init__(self) -> None:
        self._inputs: list[bytes] = []
        self._boundaries = 0
        self.is_offered = False
        """Whether the worker has a recording. It keeps the one against which this process has rehearsed."""

    def note_input(self, value: object) -> None:
        """Keep a copy of a step's input. A rehearsal does without one that is too large, or cannot be pickled."""
        if not self.is_offered and len(self._inputs) < DRY_STEPS and rehearsal.is_wanted():
            with suppress(Exception):  # the script's objects may raise anything
                if len(data := pickling.dumps(value)) <= MAX_INPUT_BYTES:
                    self._inputs.append(data)

    def pass_boundary(
        self, boundary: int, journal: Journal, snapshots: Snapshots, position: object
    ) -> None:
        """Count ``boundary``, whose snapshot has been taken. No recovery may be changing the journal."""
        self._boundaries += 1
        if self._boundaries > DRY_STEPS and not self.is_offered and rehearsal.is_wanted():
            inputs, self._inputs, self.is_offered = self._inputs, [], True
            sizes = _state_sizes(boundary, snapshots)
            Recording(
                journal.opening(), inputs=inputs, state_sizes=sizes, position=position
            ).offer()

    def withdraw(self, obstacle: Obstacle, journal: Journal) -> None:
        """Note that replay ends. If the script is still setting itself up, a marked loop may need its journal."""
        if self.is_offered:
            rehearsal.withdraw(obstacle)
        if self._boundaries:
            link.give_up(NotWarm.FRAMEWORK_BEFORE_LOOP())
        elif link.has_seen_groups and not link.obstacle:
            link.opening = journal.opening()


def _state_sizes(boundary: int, snapshots: Snapshots) -> list[int]:
    if snapshots.is_on_device or (trained := snapshots.trained.get(boundary)) is None:
        return []
    weights, is_live = [*trained.weights.values()], trained.why_copied == ""
    sizes = (tensor.nbytes for tensor in (*weights, *trained.slots, *weights * is_live))
    return [size_bytes for size_bytes in sizes if size_bytes >= STRIPED_TENSOR_BYTES]
