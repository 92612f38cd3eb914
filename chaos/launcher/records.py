"""The history of one play of a schedule: what the ranks witnessed, what the launchers said, and what the harness did."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from msgspec import Struct


class Event(Struct, frozen=True, kw_only=True, tag=str.lower):
    at_s: float


class OfRank(Event, frozen=True, kw_only=True):
    """The testimony of one process of the script."""

    machine: str
    """A host from its boot to its end. A successor is another machine, even if it has the same name."""
    pid: int
    rank: int
    world: int
    step: int

    @property
    def process(self) -> tuple[str, int]:
        return self.machine, self.pid


class Started(OfRank, frozen=True, kw_only=True):
    """A rank has joined the others, and has loaded the save of ``step``, or none."""

    restarts: int
    """The launcher's count, which is 0 in a run that has just begun."""


class Stepped(OfRank, frozen=True, kw_only=True):
    """A rank has completed a step."""

    samples: tuple[int, ...] = ()
    """The rank's samples in that step, if the script has a loader of them."""


class Saved(OfRank, frozen=True, kw_only=True):
    """Rank 0 has overwritten the save."""


class Finished(OfRank, frozen=True, kw_only=True):
    """A rank has reached the end of the script."""

    weight: int
    weights: tuple[float, ...] = ()
    """The whole model of a script with real samples."""


class Launched(Event, frozen=True, kw_only=True):
    machine: str
    slot: int


class Said(Event, frozen=True, kw_only=True):
    """A line of DistroML in a launcher's output."""

    machine: str
    text: str


class Exited(Event, frozen=True, kw_only=True):
    """A launcher has ended without being killed by a fault."""

    machine: str
    code: int


class Struck(Event, frozen=True, kw_only=True):
    fault: int
    """The fault's index in the schedule."""
    machines: tuple[str, ...]
    launchers: int
    """The number of launchers that ran just before."""


class Healed(Event, frozen=True, kw_only=True):
    """A fault is over: its hosts are back, or its successors run and their names resolve."""

    fault: int


class Searched(Event, frozen=True, kw_only=True):
    """The harness has looked for saves anywhere below the working folder."""

    newest: int


class Listed(Event, frozen=True, kw_only=True):
    """The harness has seen a change in the state directory."""

    whole: tuple[int, ...]
    """The steps of the states that have the files of all ranks."""
    unfinished: tuple[int, ...] = ()
    """The steps of the others, of which there is a rank's file or a temporary one."""


class GaveUp(Event, frozen=True, kw_only=True):
    """The harness has stopped waiting for these machines' launchers."""

    machines: tuple[str, ...]


class Left(Event, frozen=True, kw_only=True):
    """A process or a file that outlived a machine's launcher."""

    machine: str
    what: str


Record = (
    (Started | Stepped | Saved | Finished)
    | (Launched | Said | Exited)
    | (Struck | Healed | Searched | Listed | GaveUp | Left)
)
_E = TypeVar("_E", bound=Event)


def only(kind: type[_E], history: Sequence[Event]) -> list[_E]:
    return [record for record in history if isinstance(record, kind)]


def starts(history: Sequence[Event]) -> list[OfRank]:
    """Return the first testimony of each process. That of a warm one is a step, since its start was held back."""
    firsts: dict[tuple[str, int], OfRank] = {}
    for record in only(OfRank, history):
        firsts.setdefault(record.process, record)
    return list(firsts.values())


def is_warm(history: Sequence[Event]) -> bool:
    """Return whether a launcher has said that standby processes have rehearsed."""
    return any("standby processes are warm" in said.text for said in only(Said, history))


def finishers(history: Sequence[Event]) -> list[Finished]:
    """Return the last ranks to reach the script's end if they are a whole world, or else nothing."""
    ends = only(Finished, history)
    world = {end.rank: end for end in ends if end.world == ends[-1].world}
    return list(world.values()) if ends and len(world) == ends[-1].world else []
