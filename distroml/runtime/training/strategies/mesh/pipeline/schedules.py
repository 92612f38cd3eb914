"""The order in which the stages of a pipeline take their micro-batches.

The orders are those of torch's schedules. Torch's own runner needs one process per position and micro-batches of one shape; here
a rank may have any set of positions. So the orders of all positions are merged into one, in which each action comes after those
that it needs. Ranks that all follow it cannot wait for each other in a circle.
"""

from __future__ import annotations

from collections import Counter, deque
from enum import StrEnum
from itertools import product
from typing import NamedTuple

from distroml.runtime.training import torch_compat

_SCHEDULES = {
    "gpipe": ("ScheduleGPipe", 1),
    "1f1b": ("Schedule1F1B", 1),
    "interleaved": ("ScheduleInterleaved1F1B", 2),
    "zero_bubble": ("ScheduleInterleavedZeroBubble", 2),
}
"""Torch's class, and the stages of each position."""


class Kind(StrEnum):
    """What an action computes; the letters are torch's."""

    FORWARD = "F"
    BACKWARD = "B"
    BACKWARD_INPUT = "I"
    """The half of a backward pass that the stage before waits for."""
    BACKWARD_WEIGHT = "W"
    """The other half, which fills time that would be idle."""


_WHOLE: tuple[Kind, ...] = Kind.FORWARD, Kind.BACKWARD
_IN_HALVES = Kind.FORWARD, Kind.BACKWARD_INPUT, Kind.BACKWARD_WEIGHT


class Action(NamedTuple):
    """Stage s is computed by position ``s % positions``."""

    kind: Kind
    stage: int
    micro_batch: int


def stage_count(schedule: str, positions: int) -> int:
    """Into how many stages the model is cut for a pipeline of so many positions."""
    return 1 if positions == 1 else positions * _SCHEDULES[schedule][1]


def timetable(schedule: str, positions: int, micro_batches: int) -> dict[Action, int]:
    """All actions of a step in order, each with its turn. Those of one turn can run at the same time.

    Args:
        micro_batches: a multiple of ``positions``.

    Raises:
        DistroMLError: this version of torch has changed private parts that the schedule needs.
    """
    if positions == 1:
        work = product(range(micro_batches), _WHOLE)
        return {Action(kind, 0, one): turn for turn, (one, kind) in enumerate(work)}
    stages = stage_count(schedule, positions)
    with torch_compat.trying_pipelining(schedule):
        turns = _merged(_orders(schedule, positions, micro_batches), stages)
        kinds = _WHOLE if Action(Kind.BACKWARD, 0, 0) in turns else _IN_HALVES
        if turns.keys() != set(product(kinds, range(stages), range(micro_batches))):
            raise ValueError("its table does not have each pass once")
        if kinds is _IN_HALVES:
            torch_compat.check_halves()
    return turns


def _merged(waiting: list[deque[Action]], stages: int) -> dict[Action, int]:
    turns: dict[Action, int] = {}
    turn = 0
    while any(waiting):
        ready = [order for order in waiting if order and _is_ready(order[0], turns, stages)]
        if not ready:
            raise ValueError("its stages wait for each other")
        turns |= {order.popleft(): turn for order in ready}
        turn += 1
    return turns


def _orders(schedule: str, positions: int, micro_batches: int) -> list[deque[Action]]:
    """The actions of each position, as torch orders them."""
    name, each = _SCHEDULES[schedule]
    table = torch_compat.schedule_orders(name, each, positions, micro_batches)
    orders: list[deque[Action]] = [deque() for _ in range(positions)]
    # Counted here: torch's table of 1F1B numbers the last stage's forward passes from 1.
    taken: Counter[tuple[Kind, int]] = Counter()
    for position, order in enumerate(orders):
        for letter, stage in table[position]:
            work = Kind(letter), stage
            order.append(Action(*work, taken[work]))
            taken[work] += 1
    return orders


def _is_ready(action: Action, done: dict[Action, int], stages: int) -> bool:
    """Whether the neighbouring stage has made what ``action`` begins with."""
    if action.kind is Kind.BACKWARD_WEIGHT:
        return True
    source = action.stage + (-1 if action.kind is Kind.FORWARD else 1)
    return not 0 <= source < stages or action._replace(stage=source) in done
