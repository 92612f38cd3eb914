"""Chooses one moment of each node, such that all nodes were in them at the same time. Pure, so every node chooses alike.

A node that is lost may have had a share in a save that it never committed. So the save of another node counts only once this one
has reported that it was unchanged, or had its share, at that step or that time.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from distroml.model import Basis, KeptFolder, Moment
from distroml.runtime.workspace.workdir.detection.saves import QUIET_S, SAVE_TIMEOUT_S

MAX_MOMENTS = 8
"""Of one node."""
OVERLAP_S = 0.25
"""The nodes' times are only as equal as the moments at which they left a barrier."""

History = Sequence[Moment]
"""Of one node, the oldest first."""
Choice = tuple[int, ...]
"""An index into each history."""


def histories_of(folder: KeptFolder) -> list[History]:
    """With an empty one for each node that has committed nothing."""
    absent: list[History] = [()] * (folder.node_count - len(folder.parts))
    return [*(part.moments for part in folder.parts), *absent]


def newest(histories: Sequence[History]) -> Choice:
    return tuple(len(history) - 1 for history in histories)


def agreed(histories: Sequence[History]) -> Choice | None:
    """The newest common moment; None: there is none but the start of the generation."""
    if not all(histories):
        return None
    if all(history[-1].basis is Basis.END for history in histories):
        return newest(histories)
    # Of all moments of a choice, one began last.
    places = [(node, at) for node, history in enumerate(histories) for at in range(len(history))]
    places.sort(key=lambda place: (histories[place[0]][place[1]].since_s, place[1]), reverse=True)
    for node, at in places:
        choice = []
        for other, history in enumerate(histories):
            found = at if other == node else _beside(histories[node][: at + 1], history)
            if found is None:
                break
            choice.append(found)
        else:
            return tuple(choice)
    return None


def is_presumed(histories: Sequence[History], choice: Choice) -> bool:
    return any(one[at].basis is Basis.PAUSE for one, at in zip(histories, choice, strict=True))


def may_have_continued(histories: Sequence[History], choice: Choice) -> bool:
    """Whether a node was lost in a short pause between two steps. Nobody saw whether its save continued after that."""
    chosen = (one[at] for one, at in zip(histories, choice, strict=True))
    return any(
        one.basis is Basis.PAUSE
        and one.last_step
        and not one.is_final
        and one.until_s - one.since_s < SAVE_TIMEOUT_S
        for one in chosen
    )


def fallback(histories: Sequence[History], choice: Choice) -> Choice | None:
    """The common moment before a presumed one; None: the start of the generation."""
    return agreed(
        [one[: fallback_in(one, at) + 1] for one, at in zip(histories, choice, strict=True)]
    )


def needed(history: History, agreed_at: int) -> list[int]:
    """The moments that a node has to keep, if all nodes have agreed on this one."""
    oldest = sorted({fallback_in(history, agreed_at), agreed_at})
    later = range(agreed_at + 1, len(history))
    return [*oldest, *later[len(oldest) - MAX_MOMENTS :]]


def fallback_in(history: History, at: int) -> int:
    """The moment of one node to go back to if this one proves wrong; itself where it is not presumed."""
    if history[at].basis is not Basis.PAUSE or at == 0:
        return at
    if not history[at].last_step:  # without steps there may be no better one for hours
        return at - 1
    return max((one for one in range(at) if history[one].basis is not Basis.PAUSE), default=0)


def _beside(own: History, other: History) -> int | None:
    """The newest moment of another node that was there when the last one of ``own`` began."""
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
    until_s = min(math.inf if one.is_final else one.until_s for one in (moment, other))
    return other.since_s <= moment.since_s <= until_s - OVERLAP_S


def _has_saved_along(own: History, other: Moment) -> bool:
    """Whether the other node's moment came with an earlier save of the same files as the last one of ``own``."""
    *earlier, moment = own
    # Otherwise it is taken for a share of whichever save it is nearer to.
    is_before = (
        other.basis is Basis.STEP and other.first_step <= moment.last_step < moment.first_step
    )
    within_s = QUIET_S if is_before else min(QUIET_S, abs(moment.since_s - other.since_s))
    return other.basis is not Basis.START and any(
        one.pattern == moment.pattern and abs(one.since_s - other.since_s) < within_s
        for one in earlier
    )
