"""One rank's part in changes of the number of ranks: it says beforehand whether one could work, makes it, and checks the data."""

from __future__ import annotations

import functools
from collections.abc import Callable
from fractions import Fraction
from typing import Any, Final

import torch

from distroml.model.layout.obstacles import NotResized, Obstacle, one_of
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.rollback.blobs.layout import Layout
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State, decoded
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers, union
from distroml.runtime.script.inside.restore.rollback.resizing import descriptions
from distroml.runtime.script.inside.restore.rollback.resizing.move import Move
from distroml.runtime.script.inside.restore.rollback.snapshots import Snapshots
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.resizes import Resize, samples, verdicts, widening
from distroml.runtime.script.inside.state.resizes.verdicts import Comparison, Step
from distroml.runtime.training.state.values.variables.search import spelled

MAX_STEPS_TO_VERDICT: Final = 3
"""The number of steps that the verdict waits for one that does not end an epoch, and so has the usual size."""
ASSESSED_EVERY: Final = 8
"""The factor between the numbers of the snapshots that are assessed. The script waits until such a one is replicated."""


@functools.cache
def _own_seed() -> int:
    """Return the seed that the script has given torch in this process, before any snapshot has replaced it."""
    return int(torch.initial_seed())


class Resizer:
    """One rank's describing of snapshots for other ranks, and its loading of theirs. All ranks make the same calls.

    Args:
        peers: all ranks, for calls from the script's thread.
        say: prints a line for all ranks.
    """

    def __init__(self, snapshots: Snapshots, peers: Peers, say: Callable[[str], None]) -> None:
        self._snapshots, self._peers, self._say = snapshots, peers, say
        self.obstacle: Obstacle | None = None
        """What the script's front knows against another number of ranks."""
        self.keeper = "width" if widening.clause() else ""
        """How the global batch would be kept, for the run's protection."""
        self.move: Move | None = None
        """The move of the selected snapshot, until it is loaded."""
        self._pending: tuple[Resize, Comparison, int] | None = None
        """The change whose verdict waits for a step, with what has been found so far, and the step of its snapshot."""
        self._loaded_step: Step | None = None
        """The last step of the loaded snapshot, until another is made."""
        self._next_assessed = 1
        self._inputs = samples.ModelInputs() if resizes.is_possible() else None
        self._follow_inputs()
        _own_seed()

    # --- for snapshots ---

    def end_step(self) -> None:
        """Take the samples since the last call as those of a step."""
        widening.warn_if_unused()
        if self._inputs is not None:
            samples.end_step()
            self._loaded_step = None
            self._follow_inputs()

    def describer(self, state: State) -> Callable[[Layout], dict[str, Any]] | None:
        """Return the function that describes a snapshot, if other ranks may ever load it."""
        if not resizes.is_possible():
            return None
        return lambda layout: descriptions.describe(layout, self._loaded_step, _own_seed(), self._why_not(state))  # fmt: skip

    def assess(self, snapshot_count: int) -> None:
        """Tell the worker whether other ranks could go on from the snapshot that was just taken, if that is due."""
        if not resizes.is_allowed() or snapshot_count < self._next_assessed:
            return
        attempted = self._snapshots.attempted
        self._snapshots.wait()
        if self._snapshots.complete != attempted:
            return
        self._next_assessed = ASSESSED_EVERY * snapshot_count
        digest, find = self._snapshots.blobs()
        own = descriptions.survey_of(self._peers.rank, decoded(find(digest)))
        survey = self._peers.agree(own, descriptions.merged)
        self._tell(survey.obstacle, verdicts.in_order(survey.steps))

    # --- in a start with other ranks ---

    def begin(self, old_ranks: int) -> Obstacle | None:
        """Prepare to load the selected snapshot of ``old_ranks``, or return why these ranks cannot."""
        move, rank = Move(self._snapshots, self._peers, old_ranks), self._peers.rank
        if obstacle := self._peers.agree(self._own_obstacle(), one_of) or move.survey.obstacle:
            return obstacle
        survey, description = move.survey, move.description
        steps = verdicts.in_order(survey.steps)
        self.move, resizes.current = (
            move,
            Resize(
                old_ranks,
                len(self._peers.ranks),
                is_extra_rank=rank >= old_ranks,
                step=description.step if description.step in steps else next(iter(steps), None),
                is_divided=verdicts.is_divided(steps, old_ranks),
                differing={key for key, mark in survey.marks.items() if mark is None},
                is_seeded_alike=description.seed == _own_seed(),
                kept_by="" if any(step.line for step in steps) else widening.clause(),
            ),
        )
        return None

    def loaded(self, step: int, position: tuple[Any, ...]) -> None:
        """Take note that the snapshot with this stored position has been loaded.

        If it is of other ranks, compare the step that was read again, and name the variables that could not be divided.
        """
        move, resize = self.move, resizes.current
        if move is None or resize is None:
            samples.forget_steps()
            self._loaded_step = descriptions.step_in(position)
            return
        survey, (own, again) = move.survey, _read_again(resize)
        reread, repeated = self._gathered(own), self._peers.agree(again, max)
        old = verdicts.in_order(survey.steps)
        found = Comparison(old, reread, (), round(repeated * verdicts.global_batch(old)))
        self._pending = resize, found, step
        self._next_assessed = ASSESSED_EVERY  # or the first step would wait for a snapshot's copy
        paths = {path for path in survey.trained if survey.marks.get(path) is None}
        if names := self._peers.agree({*map(spelled, paths - resize.recomputed)}, union):
            self._say(verdicts.own_variables(names, resize.old_ranks))

    def close(self) -> None:
        """Forget the change, once its snapshot is loaded or dropped."""
        self.move = resizes.current = None

    @property
    def awaits_step(self) -> bool:
        return self._pending is not None

    def stepped(self, completed: int) -> None:
        """Say what has become of the data, if this is the first usual step of the new ranks."""
        if self._pending is None or completed <= self._pending[2]:
            return
        (resize, found, step), trail = self._pending, samples.main_trail()
        new = self._gathered(trail.step if trail else None)
        if not all(own.is_usual for own in new) and completed < step + MAX_STEPS_TO_VERDICT:
            return
        self._pending, ranks = None, (resize.old_ranks, resize.new_ranks)
        self._say(verdicts.verdict(found._replace(new=new), step, ranks, resize.kept_by))
        if resizes.is_allowed():
            self._tell(None, new)

    def _follow_inputs(self) -> None:
        if (inputs := self._inputs) is not None:
            log.rank().show_inputs(inputs.note if samples.main_trail() in (None, inputs) else None)

    def _gathered(self, own: Step | None) -> list[Step]:
        return verdicts.in_order(self._peers.agree({self._peers.rank: own} if own else {}, union))

    def _why_not(self, state: State) -> Obstacle | None:
        if library := state.flat_sharding():
            return NotResized.FLAT_SHARDS(library=library)
        return self._own_obstacle()

    def _own_obstacle(self) -> Obstacle | None:
        return self.obstacle or (None if log.rank().sources else NotResized.NO_SETTINGS())

    def _tell(self, obstacle: Obstacle | None, steps: list[Step]) -> None:
        keeper = "no_loader" if any(step.line for step in steps) else self.keeper
        batch = verdicts.global_batch(steps)
        log.rank().tell("Resizable", obstacle and log.for_pipe(obstacle), batch, keeper)


def _read_again(resize: Resize) -> tuple[Step | None, Fraction]:
    """Return the old ranks' last step in this rank's batches, and how many steps' worth of samples come again."""
    old = resize.step
    moved = [(trail, share) for trail, extent, share in resize.moved if old and extent == old.extent]  # fmt: skip
    if not (moved and old):
        samples.forget_steps()
        return None, Fraction(0)
    trail, share = moved[0]
    if not old.batches:
        samples.forget_steps()
        behind = max(Fraction(0), old.begun - trail.consumed / share)
        return None, behind * (old.extent.batch_size or 0) / max(1, old.usual_size)
    samples.forget_steps(but=trail)
    first, end = (count * share for count in old.batches)
    again = max(Fraction(0), (end - trail.consumed) / (end - first))
    step = trail.take_again(int(first), int(end))
    return step if first.denominator == end.denominator == 1 else None, again
