"""What saves and kills cost a run, from the stamps of one rank. A memory snapshot counts as a save here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

from bench.launchers import Stamp
from bench.table import median

SAVE_SHARE = 0.03
"""The pause between two steps, as a share of a step, from which it counts as a snapshot. Other pauses are far shorter."""


class Step(NamedTuple):
    """A step, with the pause that precedes it."""

    number: int
    after_s: float
    """When the previous step ended."""
    began_s: float
    ended_s: float

    @property
    def pause_s(self) -> float:
        return self.began_s - self.after_s

    @property
    def length_s(self) -> float:
        return self.ended_s - self.after_s


class Save(NamedTuple):
    """The saving of the state after one step."""

    step: int
    usable_s: float
    """The time from which a restart could load it."""
    last_slowed: int
    """The last step that it may have slowed."""


class Saving(NamedTuple):
    """How a run saves its state."""

    cost_s: float
    """The time by which one save delays the run."""
    interval_s: float
    lag_s: float
    """The time from the end of a step until its save is usable."""

    @property
    def slowdown(self) -> float:
        return self.cost_s / self.interval_s

    @property
    def repeated_s(self) -> float:
        """The mean age of the newest usable save, which is the work that a kill at a random moment destroys."""
        return self.interval_s / 2 + self.lag_s

    def slowing_by(self, slowdown: float) -> Saving:
        """Return the same saves at the interval at which they take this share of the time."""
        return self._replace(interval_s=self.cost_s / slowdown)


class Loss(NamedTuple):
    """The time that one kill has cost."""

    repeated_s: float
    """The work that was done again, including the interrupted step."""
    recovery_s: float
    """Everything else, including what the first steps of the new processes took beyond usual ones."""

    @property
    def total_s(self) -> float:
        return self.repeated_s + self.recovery_s


def steps_of(begins: Sequence[Stamp], ends: Sequence[Stamp]) -> list[Step]:
    """Return the steps of one process, except for its first."""
    began_s = {stamp.step: stamp.at_s for stamp in begins}
    return [Step(end.step, last.at_s, began_s[end.step], end.at_s) for last, end in pairwise(ends)]


def snapshots_in(steps: Sequence[Step]) -> list[Save]:
    """Return the snapshots that the pauses show, except for one whose steps have not all ended.

    Pauses before consecutive steps count as one snapshot, which is the last but one of them. A digest of the weights
    follows a step after each snapshot, and the first few snapshots follow each other.
    """
    usual_s = median([step.length_s for step in steps])
    paused = {step.number: step for step in steps if step.pause_s > SAVE_SHARE * usual_s}
    saves = []
    for number in paused.keys() - {each - 1 for each in paused}:
        first = paused.get(number - 1, paused[number])
        saves.append(Save(first.number - 1, first.began_s, first.number + 1))
    return sorted(save for save in saves if save.last_slowed < steps[-1].number)


def checkpoints_in(steps: Sequence[Step], usable_s: Mapping[int, float]) -> list[Save]:
    """Return the saves that were usable before the last step ended. ``usable_s`` has that time by a save's step."""
    return [
        Save(number, at_s, next(step.number for step in steps if step.ended_s >= at_s))
        for number, at_s in sorted(usable_s.items())
        if at_s <= steps[-1].ended_s
    ]


def usual_step_s(steps: Sequence[Step], saves: Sequence[Save]) -> float:
    """Return the median time of the steps that no save has slowed."""
    slowed = {number for save in saves for number in range(save.step + 1, save.last_slowed + 1)}
    return median([step.length_s for step in steps if step.number not in slowed])


def saving_of(steps: Sequence[Step], saves: Sequence[Save]) -> Saving:
    """Return the means of two or more saves. The first is cold, and only begins the first interval.

    A save costs what its steps take beyond usual ones, which includes its work in the background. Steps vary, so the
    pauses before them are the least that it can cost.
    """
    by_number, usual_s = {step.number: step for step in steps}, usual_step_s(steps, saves)
    first, *routine = saves
    numbers = {each for save in routine for each in range(save.step + 1, save.last_slowed + 1)}
    slowed = [by_number[number] for number in numbers]
    excess_s = sum(step.length_s - usual_s for step in slowed)
    cost_s = max(excess_s, sum(step.pause_s for step in slowed)) / len(routine)
    return Saving(
        cost_s=cost_s,
        interval_s=usual_s * (routine[-1].step - first.step) / len(routine) + cost_s,
        lag_s=fmean(save.usable_s - by_number[save.step + 1].after_s for save in routine),
    )


def loss_of(stamps: Sequence[Stamp], pid: int, killed_s: float, step_s: float) -> Loss:
    """Return how far the kill of process ``pid`` has put the last stamp behind a run that takes ``step_s`` for each step."""
    at = max(at for at, stamp in enumerate(stamps) if stamp.pid == pid)
    before, resumed, last = stamps[at], stamps[at + 1].step - 1, stamps[-1]
    return Loss(
        repeated_s=killed_s - before.at_s + (before.step - resumed) * step_s,
        recovery_s=last.at_s - killed_s - (last.step - resumed) * step_s,
    )
