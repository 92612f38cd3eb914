"""Decides what a free process of the build does next."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from operator import attrgetter
from typing import NamedTuple

from tests.ci.needs import INSTALL_S, Lane
from tests.ci.planning import Group, Reason

BATCH_S, LAST_BATCH_S = 240.0, 60.0
"""The expected duration up to which groups share a run of pytest, and the same at the end of the queue."""
START_S = 30.0
"""The time that pytest and the warm processes take to start on a busy machine."""


class Batch(NamedTuple):
    """One run of pytest."""

    groups: tuple[Group, ...]

    @property
    def tests(self) -> list[str]:
        """The ids in pytest's own order, since a file's last test may leave its shared cluster unusable."""
        candidates = (candidate for group in self.groups for candidate in group.candidates)
        return [candidate.test for candidate in sorted(candidates, key=attrgetter("position"))]

    @property
    def lane(self) -> Lane:
        return self.groups[0].lane


class Install(NamedTuple):
    """One run of make."""

    target: str


def next_task(
    queue: Sequence[Group],
    running: Collection[Batch | Install],
    installed: Collection[str],
    left_s: float,
) -> Batch | Install | None:
    """Return the task for the first group of the queue that can start now and is expected to end in time.

    A required group starts however little time is left.
    """
    lanes = {task.lane for task in running if isinstance(task, Batch)}
    if Lane.ALONE in lanes:
        return None
    is_installing = any(isinstance(task, Install) for task in running)
    # Batches shrink with the queue, so that the processes end at about the same time.
    share_s = max(LAST_BATCH_S, sum(group.seconds for group in queue) / 2)
    batch_s = min(BATCH_S, share_s, left_s - START_S)
    for position, group in enumerate(queue):
        missing = [target for target in group.targets if target not in installed]
        needed_s = START_S + group.seconds + sum(INSTALL_S[target] for target in missing)
        if needed_s > left_s and group.reason is not Reason.REQUIRED:
            continue
        if missing:
            if not is_installing:  # neither apt nor pip can run twice at a time
                return Install(missing[0])
        elif group.lane is Lane.SHARED or not (
            running if group.lane is Lane.ALONE else lanes & {Lane.DEPLOY}
        ):
            return _batch(group, queue[position + 1 :], installed, batch_s)
    return None


def _batch(
    first: Group, later: Sequence[Group], installed: Collection[str], seconds: float
) -> Batch:
    """Add to a group the next ones of its lane, until one does not fit."""
    groups = [first]
    seconds -= first.seconds
    for group in later:
        if not (group.lane is first.lane and set(group.targets) <= set(installed)):
            continue
        if group.seconds > seconds:
            break
        groups.append(group)
        seconds -= group.seconds
    return Batch(tuple(groups))
