"""Chooses a consistent cut: one directory snapshot per node, such that all were current at the same time.

The functions are pure, so every node makes the same choice. A lost node may have written part of a save without
committing it. One node's save therefore counts only after every other node has reported, for that step or time, either
its own part or that it was unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from distroml.model import Basis, KeptFolder, Moment
from distroml.runtime.workspace.workdir.detection.saves import QUIET_S, SAVE_TIMEOUT_S

MAX_MOMENTS = 8
"""Maximum number of directory snapshots retained per node."""
OVERLAP_S = 0.25
"""Minimum overlap of two snapshots, which allows for clocks that are synchronized only by a barrier."""

History = Sequence[Moment]
"""One node's directory snapshots, oldest first."""
Choice = tuple[int, ...]
"""A selection of one directory snapshot per node, as an index into each node's history."""


def histories_of(folder: KeptFolder) -> list[History]:
    """Return each node's history of directory snapshots, empty for nodes that have committed nothing."""
    absent: list[History] = [()] * (folder.node_count - len(folder.parts))
    return [*(part.moments for part in folder.parts), *absent]


def newest(histories: Sequence[History]) -> Choice:
    return tuple(len(history) - 1 for history in histories)


def agreed(histories: Sequence[History]) -> Choice | None:
    """Return the newest consistent choice of one directory snapshot per node.

    Returns None if there is none, in which case the nodes share only the files that the generation started from.
    """
    if not all(histories):
        return None
    if all(history[-1].basis is Basis.END for history in histories):
        return newest(histories)
    # In any choice, one snapshot started last. Try each snapshot in that role, newest first.
    places = [(node, at) for node, history in enumerate(histories) for at in range(len(history))]
    places.sort(key=lambda place: (histories[place[0]][place[1]].since_s, place[1]), reverse=True)
    for node, at in places:
        choice = []
        for other, history in enumerate(histories):
            index = at if other == node else _beside(histories[node][: at + 1], history)
            if index is None:
                break
            choice.append(index)
        else:
            return tuple(choice)
    return None


def is_presumed(histories: Sequence[History], choice: Choice) -> bool:
    """Return whether any chosen directory snapshot is only presumed complete because writing paused."""
    return any(
        history[at].basis is Basis.PAUSE for history, at in zip(histories, choice, strict=True)
    )


def may_have_continued(histories: Sequence[History], choice: Choice) -> bool:
    """Return whether a node was lost in a short pause between two steps, so its save may be incomplete."""
    chosen = (history[at] for history, at in zip(histories, choice, strict=True))
    return any(
        snapshot.basis is Basis.PAUSE
        and snapshot.last_step
        and not snapshot.is_final
        and snapshot.until_s - snapshot.since_s < SAVE_TIMEOUT_S
        for snapshot in chosen
    )


def fallback(histories: Sequence[History], choice: Choice) -> Choice | None:
    """Return the directory snapshots to use if a save in ``choice`` proves incomplete.

    None means the files that the generation started from.
    """
    return agreed(
        [
            history[: fallback_in(history, at) + 1]
            for history, at in zip(histories, choice, strict=True)
        ]
    )


def needed(history: History, agreed_at: int) -> list[int]:
    """Return the indexes of the directory snapshots to retain once all nodes agree on ``agreed_at``."""
    oldest = sorted({fallback_in(history, agreed_at), agreed_at})
    later = range(agreed_at + 1, len(history))
    return [*oldest, *later[len(oldest) - MAX_MOMENTS :]]


def fallback_in(history: History, at: int) -> int:
    """Return the index of the directory snapshot to use if the one at ``at`` proves incomplete.

    That is ``at`` itself unless the snapshot is only presumed complete.
    """
    if history[at].basis is not Basis.PAUSE or at == 0:
        return at
    if not history[at].last_step:  # without steps there may be no better one for hours
        return at - 1
    return max((index for index in range(at) if history[index].basis is not Basis.PAUSE), default=0)


def _beside(own: History, other: History) -> int | None:
    """Return the index of the newest snapshot in ``other`` that was current when the last of ``own`` started."""
    moment = own[-1]
    for at, candidate in reversed(list(enumerate(other))):
        overlap_s = min(moment.until_s, candidate.until_s) - moment.since_s
        if _has_saved_along(own, candidate):  # so its share of this save may yet come
            is_sure = moment.basis in (Basis.STEP, Basis.DECLARATION)
            if overlap_s >= (QUIET_S if is_sure else SAVE_TIMEOUT_S):
                return at
        elif _share_a_step(moment, candidate) or _share_a_time(moment, candidate):
            return at
    return None


def _share_a_step(moment: Moment, other: Moment) -> bool:
    return 0 < moment.first_step <= moment.last_step and (
        other.first_step <= moment.first_step <= other.last_step
    )


def _share_a_time(moment: Moment, other: Moment) -> bool:
    until_s = min(
        math.inf if snapshot.is_final else snapshot.until_s for snapshot in (moment, other)
    )
    return other.since_s <= moment.since_s <= until_s - OVERLAP_S


def _has_saved_along(own: History, other: Moment) -> bool:
    """Return whether ``other`` belongs to an earlier save of the same files as the last snapshot of ``own``."""
    *earlier, moment = own
    # Unless steps show the order, attribute the snapshot to the save that is closest in time.
    is_before = (
        other.basis is Basis.STEP and other.first_step <= moment.last_step < moment.first_step
    )
    within_s = QUIET_S if is_before else min(QUIET_S, abs(moment.since_s - other.since_s))
    return other.basis is not Basis.START and any(
        previous.pattern == moment.pattern and abs(previous.since_s - other.since_s) < within_s
        for previous in earlier
    )
