"""Pure decisions for recovery in place: the local ranks of replacement processes, and reasons to restart instead."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from msgspec.structs import replace

from distroml.model.layout.obstacles import GivenUp, Obstacle, Unsupported
from distroml.runtime.control.messages import Join
from distroml.runtime.script.worker.progress.tracker import ScriptProgress


def as_script_sees(join: Join, kept: Sequence[int | None]) -> Join:
    """Return ``join`` with the local rank and GPU order that the script should see.

    Survivors cannot change their local ranks, so newcomers take the remaining numbers.

    Args:
        kept: by rank, the local rank of a survivor; None for a newcomer.
    """
    here = [rank for rank, node in enumerate(join.nodes) if node == join.nodes[join.rank]]
    taken = {kept[rank] for rank in here}
    free = (number for number in itertools.count() if number not in taken)
    numbers = {rank: next(free) if (own := kept[rank]) is None else own for rank in here}
    number, gpus = numbers[join.rank], join.visible_gpus
    # Its own GPU must be the one at its local rank.
    if gpus is not None and max(number, join.local_rank) < len(gpus):
        order = list(gpus)
        order[number], order[join.local_rank] = order[join.local_rank], order[number]
        gpus = tuple(order)
    size = max(numbers.values()) + 1
    return replace(join, local_rank=number, local_world_size=size, visible_gpus=gpus)


def why_not_in_place(
    progress: ScriptProgress, *, has_attached: bool, has_ended: bool
) -> Obstacle | None:
    """Return why the script cannot recover in place, or None while it still may.

    Args:
        has_attached: whether a script has connected to its worker's relay, as recovery in place does.
        has_ended: whether the script has exited.
    """
    if progress.fallback:
        return progress.fallback
    if has_attached or not (has_ended or progress.counted or progress.has_process_group):
        return None
    if not progress.is_python:
        return Unsupported.NO_SITECUSTOMIZE()
    return Unsupported.NO_FRAMEWORK()


def why_not_joining(progress: ScriptProgress, error: str) -> Obstacle | None:
    """Return why this replacement process, and any successor, cannot join the survivors, or None.

    Args:
        error: the error with which the newcomer exited, if any.
    """
    if progress.stepped_s is not None:
        return None
    if progress.fallback:
        return GivenUp.NEWCOMER_FALLS_BACK(cause=progress.fallback)
    return GivenUp.NEWCOMER_FAILED(error=error) if error else None
