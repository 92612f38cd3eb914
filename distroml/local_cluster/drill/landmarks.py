"""Pure functions that find what a drill should go past, and choose its length and its kills from that."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.local_cluster.drill.records import Record, Run

MAX_STEPS: Final = 2560
"""The number of steps up to which a drill looks for an outer round, an evaluation and a save."""


class Landmarks(Struct, frozen=True, kw_only=True):
    """Where the undisturbed run has done something other than a step. Each number is the step that followed."""

    rounds: Mapping[str, Sequence[int]] = {}
    """The first steps of the later rounds of each outer loop, by its place."""
    first_steps: Sequence[int] = ()
    """The first steps of the later epochs, in order."""
    evaluation: int | None = None
    save: int | None = None
    is_whole: bool = False
    """Whether the program has come to its end, so that it has no others."""

    @property
    def outer_round(self) -> int | None:
        """The step by which each loop that was seen to go round had done so."""
        return max(
            [*self.first_steps[:1], *(steps[0] for steps in self.rounds.values())], default=None
        )

    @property
    def last(self) -> int:
        """The step by which each kind that was seen had occurred, or 0."""
        return max(self.outer_round or 0, self.evaluation or 0, self.save or 0)


def of_run(calm: Run, rounds: Mapping[str, Sequence[int]]) -> Landmarks:
    """Return the landmarks of an undisturbed run. Its loops' ``rounds`` are better evidence than its loaders' passes."""

    def after(kind: str) -> list[int]:
        steps = {record.step + 1 for record in calm.records if record.kind == kind}
        return sorted(step for step in steps if step <= last)

    last = calm.steps
    return Landmarks(
        rounds=rounds,
        first_steps=sorted({step for steps in rounds.values() for step in steps}) or after("pass"),
        evaluation=min(after("evaluation"), default=None),
        save=min(after("save"), default=None),
        is_whole=calm.has_ended,
    )


def wants_more(landmarks: Landmarks, steps: int) -> bool:
    """Return whether a run of ``steps`` steps lacks a kind of landmark, or room for a kill and a step after them."""
    has_all = landmarks.outer_round and landmarks.evaluation and landmarks.save
    return not (has_all and landmarks.last + 2 <= steps) and 2 * steps <= MAX_STEPS


def shortened(calm: Run, landmarks: Landmarks) -> Run:
    """Return the undisturbed run up to the first of its pauses that leaves room after all landmarks.

    A run that has no such pause and has not finished is cut at its last pause.
    """
    pauses: dict[int, dict[int, Record]] = {}
    for record in calm.records:
        if record.kind == "end":
            pauses.setdefault(record.step, {})[record.rank] = record
    whole = [
        step
        for step, ends in pauses.items()
        if all(len(ends) >= end.ranks for end in ends.values())
    ]
    roomy = [step for step in whole if landmarks.last + 2 <= step]
    if not roomy and (calm.finals or not whole):
        return calm
    step = min(roomy) if roomy else max(whole)
    return replace(
        calm,
        records=[record for record in calm.records if record.step <= step],
        finals=[end for _, end in sorted(pauses[step].items())],
        problem="",
    )


def kill_steps(calm: Run, landmarks: Landmarks, wanted: int | None) -> list[int]:
    """Choose the steps to interrupt, each in a run of its own. There are none if ``calm`` failed or was too short.

    The first is ``wanted``, or else lies past the middle and the landmarks. Another one is the first step of an epoch.
    """
    last = calm.steps - 1
    reachable = (landmarks.outer_round, landmarks.evaluation, landmarks.save)
    past = max((min(step + 1, last) for step in reachable if step and step <= last), default=0)
    step = wanted or max(calm.steps // 2 + 1, past)
    if calm.problem or not 1 < step <= last:
        return []
    if not wanted and step in landmarks.first_steps and step < last:
        step += 1
    first_steps = [first for first in landmarks.first_steps if 1 < first <= last]
    return [step] if step in first_steps else [step, *first_steps[-1:]]
