"""What the ranks had to do between a fault and their next steps. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct


class Fault(StrEnum):
    """The faults, in the order in which one run suffers them."""

    LINK = "a failed link"
    RANK = "a killed rank"
    HOST = "a lost host"
    HANG = "a silent hang"


class Stamp(Struct, frozen=True, kw_only=True):
    """A rank's record of a completed step, with the times at which its process had finished each part of its start."""

    rank: int
    pid: int
    host: str
    step: int
    at_s: float
    imports_s: float
    setup_s: float
    first_step_s: float


class Call(NamedTuple):
    """A process's call that creates a CUDA ``context``, or that makes NCCL ``connect``."""

    name: str
    pid: int
    at_s: float


class Counts(Struct, frozen=True, kw_only=True):
    """The time until a recovery began, and how many ranks went through each part of it.

    Work that a standby process or a spare had done before the fault does not count.
    """

    waited_s: float
    """The time until the first sign of the recovery: a rank's new process, context or connection."""
    is_cut_short: bool = False
    """Whether the run was given up after ``waited_s`` without a recovery, so that nothing else is known."""
    replaced: int = 0
    """The ranks that have another process than before."""
    ended: int = 0
    """The processes whose GPU their successor needed."""
    started: int = 0
    """The processes that had to do their imports."""
    contexts: int = 0
    connections: int = 0
    setups: int = 0
    first_steps: int = 0
    """The processes that had never made a step, and would have had to compile and tune their kernels."""


def counts_of(
    fault_s: float,
    before: Collection[Stamp],
    after: Collection[Stamp],
    calls: Sequence[Call],
    born_s: Mapping[int, float],
) -> Counts:
    """Count a recovery.

    Args:
        before: the last stamp of each rank before the fault.
        after: a stamp of each rank after the recovery.
        calls: those of all processes since the fault.
        born_s: when each process of ``after`` was created.
    """
    old, new = {stamp.pid for stamp in before}, {stamp.pid for stamp in after}
    own = [call for call in calls if call.pid in new]
    signs_s = [call.at_s for call in own] + [born_s[pid] for pid in new if born_s[pid] > fault_s]
    taken_over = {stamp.host for stamp in after if stamp.pid not in old}
    return Counts(
        waited_s=min(signs_s) - fault_s,
        replaced=len(new - old),
        ended=sum(stamp.pid not in new and stamp.host in taken_over for stamp in before),
        started=sum(stamp.imports_s > fault_s for stamp in after),
        contexts=len({call.pid for call in own if call.name == "context"}),
        connections=len({call.pid for call in own if call.name == "connect"}),
        setups=sum(stamp.setup_s > fault_s for stamp in after),
        first_steps=sum(stamp.first_step_s > fault_s for stamp in after),
    )
