"""The order in which the stages of a pipeline process their micro-batches.

The orders come from torch's schedules. Torch's own runner needs one process per pipeline position and micro-batches of
one shape, whereas here a rank may have any set of positions. So the orders of all positions are merged into one
**timetable** of time slots (**turns**), in which each action follows those that it depends on. Ranks that all follow it
cannot deadlock.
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
"""The name of torch's class and the number of stages per pipeline position, by schedule."""


class Kind(StrEnum):
    """The type of a pipeline action, named by the letters that torch uses."""

    FORWARD = "F"
    BACKWARD = "B"
    BACKWARD_INPUT = "I"
    """The half of a backward pass that computes the input gradients, which the previous stage waits for."""
    BACKWARD_WEIGHT = "W"
    """The half of a backward pass that computes the weights' gradients, in time that would otherwise be idle."""


_WHOLE: tuple[Kind, ...] = Kind.FORWARD, Kind.BACKWARD
_IN_HALVES = Kind.FORWARD, Kind.BACKWARD_INPUT, Kind.BACKWARD_WEIGHT


class Action(NamedTuple):
    """One forward or backward pass of a micro-batch on a stage. Stage s runs on position ``s % positions``."""

    kind: Kind
    stage: int
    micro_batch: int


def stage_count(schedule: str, positions: int) -> int:
    """Return the number of stages that ``schedule`` needs for a pipeline of ``positions`` positions."""
    return 1 if positions == 1 else positions * _SCHEDULES[schedule][1]


def timetable(schedule: str, positions: int, micro_batches: int) -> dict[Action, int]:
    """Return all actions of a step in order, each mapped to its time slot. Actions in one slot can run concurrently.

    Args:
        micro_batches: a multiple of ``positions``.

    Raises:
        DistroMLError: this version of torch has changed private parts that the schedule needs.
    """
    if positions == 1:
        work = product(range(micro_batches), _WHOLE)
        return {Action(kind, 0, micro_batch): turn for turn, (micro_batch, kind) in enumerate(work)}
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
    """Return the actions of each pipeline position, in torch's order."""
    name, stages_per_position = _SCHEDULES[schedule]
    table = torch_compat.schedule_orders(name, stages_per_position, positions, micro_batches)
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
    """Return whether the neighboring stage has produced the input of ``action``."""
    if action.kind is Kind.BACKWARD_WEIGHT:
        return True
    source = action.stage + (-1 if action.kind is Kind.FORWARD else 1)
    return not 0 <= source < stages or action._replace(stage=source) in done
