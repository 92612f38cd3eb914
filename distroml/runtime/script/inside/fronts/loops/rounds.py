"""Whether a snapshot belongs to the ``distroml.steps`` loop that a restarted script has come to.

A script that resumes from its own save may come to a later round of a loop around it, or to another loop.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from torch import nn

from distroml.model.layout.obstacles import NotResumed, Obstacle
from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.script.inside.state.edits import edit
from distroml.runtime.script.inside.state.edits.lines import Lines
from distroml.runtime.script.inside.state.variables.frames import Callers
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.native import local_of
from distroml.runtime.training.state.values.variables.search import (
    Limits,
    Variable,
    spelled,
    variables,
)

MAX_VARIABLES = 5000


class Signs(NamedTuple):
    """Digests of the state with which a loop began. They tell rounds apart that have no number, as those of ``while``."""

    weights: bytes
    counters: bytes


class Entry(NamedTuple):
    """How a script came to its loop."""

    numbers: range
    lines: Lines
    rounds: list[tuple[object, ...]]
    """The ``values`` of its site."""
    signs: Signs | None
    """None unless it is inside another loop of the script's."""


def why_another(saved: Entry, now: Entry, step: int) -> Obstacle | None:
    """Return why the snapshot of ``step`` is not known to belong to the present loop, or else None."""
    another_round = NotResumed.ANOTHER_ROUND_OF_STEPS(step=step)
    if now.rounds != saved.rounds:
        return another_round
    if now.numbers.stop == saved.numbers.stop and now.numbers.start > saved.numbers.start:
        return None  # the script has resumed from a save that this very loop made
    if not edit.is_same_site(saved.lines, now.lines):
        return NotResumed.ANOTHER_LOOP(step=step)
    if now.signs is None or saved.signs is None:
        return None
    if now.numbers != saved.numbers:
        return another_round
    # Either may differ in the same round: weights that are not seeded, or a pid. After the loop's end, though, the next
    # round is the likelier cause.
    agreeing = [new == old for new, old in zip(now.signs, saved.signs, strict=True)]
    if edit.current is not None:  # it may have changed both
        agreeing[1] |= step < saved.numbers.stop
    is_same = all(agreeing) if step == saved.numbers.stop else any(agreeing)
    return None if is_same else NotResumed.PERHAPS_ANOTHER_ROUND(step=step)


def signs_of(modules: Mapping[str, nn.Module], updates: Iterable[int]) -> Signs:
    """Return the signs of the present state. ``updates`` are the steps that optimizers have counted."""
    weights, counters = hashlib.sha256(), hashlib.sha256(repr(sorted(updates)).encode())
    with suppress(Exception):  # what cannot be read is reported by the first snapshot
        for module in modules.values():
            tensors = [local_of(parameter).detach() for parameter in module.parameters()]
            weights.update(b"".join(digests_of(tensors)))
    with suppress(Exception):
        limits = Limits(MAX_VARIABLES, enters=_may_hold_counters)
        for variable in variables(Callers(may_end=True).roots(), limits):
            if type(variable.value) is int:
                counters.update(f"{spelled(variable.path)}={variable.value}".encode())
    return Signs(weights.digest(), counters.digest())


def _may_hold_counters(variable: Variable) -> bool:
    return info_of(type(variable.value)).kind != "library"
