"""Whether what was restored is a state that the directory really had. Pure."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from tests.runtime.workspace.workdir.generated.running import Event

if TYPE_CHECKING:
    from tests.runtime.workspace.workdir.generated.probe import State


class Past(NamedTuple):
    """A state of the directory; for several nodes, of all their directories laid over each other."""

    state: State
    what: str
    since_s: float = -math.inf
    until_s: float = math.inf


def history_of(start: State, events: Sequence[Event]) -> list[Past]:
    """Several nodes must have started empty."""
    nodes: dict[str, State] = {}
    found = [Past(start, "start")]
    for event in events:
        what, nodes[event.node] = event.value
        found[-1] = found[-1]._replace(until_s=event.at_s)
        found.append(Past(overlaid(nodes.values()), f"rank {event.rank}: {what}", event.at_s))
    return found


def overlaid(states: Iterable[State]) -> State:
    entries = (one for state in states for one in state.items())
    return dict(sorted(entries, key=lambda one: one[1][2]))


def differences(had: State, found: State) -> list[str]:
    """In contents, link targets and directories; or else in the order of modification times."""
    unlike = [
        f"{path}: had {_short(had.get(path))}, found {_short(found.get(path))}"
        for path in sorted(had.keys() | found.keys())
        if had.get(path, ())[:2] != found.get(path, ())[:2]
    ]
    return unlike or [
        f"{older} was older than {newer}"
        for older, newer in itertools.permutations(had, 2)
        if had[older][2] < had[newer][2] and found[older][2] >= found[newer][2]
    ]


def compare(
    history: Sequence[Past], found: State, may_be_ahead: Callable[[str], bool]
) -> list[list[str]]:
    """How ``found`` differs from each state."""
    compared = []
    for at, past in enumerate(history):
        ahead = {
            path
            for path in filter(may_be_ahead, found)
            if any(one.state.get(path, ())[:2] == found[path][:2] for one in history[at:])
        }
        had, rest = (without(state, ahead.__contains__) for state in (past.state, found))
        compared.append(differences(had, rest))
    return compared


def without(state: State, is_left_out: Callable[[str], bool]) -> State:
    return {path: one for path, one in state.items() if not is_left_out(path)}


def pause_around(
    history: Sequence[Past], at: int, is_ongoing: Callable[[str], bool]
) -> tuple[float, float]:
    """Since when and until when all files but the ongoing ones were as in this state."""
    state = without(history[at].state, is_ongoing)

    def furthest(pasts: Sequence[Past]) -> Past:
        return [*itertools.takewhile(lambda one: without(one.state, is_ongoing) == state, pasts)][
            -1
        ]

    return furthest(history[at::-1]).since_s, furthest(history[at:]).until_s


def distance(unlike: Sequence[str]) -> tuple[int, int]:
    """For telling the nearest state: contents count before times."""
    return sum(": had " in one for one in unlike), len(unlike)


def gone(before: State, after: State) -> set[tuple[str, bytes]]:
    """The files and links that have to be among what is set aside."""
    return {
        (path, one[1])
        for path, one in before.items()
        if one[0] != "directory" and one[:2] != after.get(path, ())[:2]
    }


def _short(entry: tuple[str, bytes, int] | None) -> str:
    return (
        f"{entry[0]} of {len(entry[1])} bytes {entry[1].rstrip(bytes(1))[-20:]!r}"
        if entry
        else "nothing"
    )
