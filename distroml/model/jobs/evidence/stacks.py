"""The Python stacks of a job's ranks at one moment, and which ranks kept the others waiting."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

MAIN_THREAD = "MainThread"
OMITTED = "..."
"""The placeholder for omitted frames."""


class Stack(Struct, frozen=True, gc=False, kw_only=True):
    """A stack trace shared by threads with the same name, in one or more ranks."""

    ranks: tuple[int, ...]
    thread: str
    """The thread name, or empty if it is unknown."""
    frames: tuple[str, ...]
    """The frames as ``FILE:LINE in FUNCTION``, most recent call last."""
    in_child: bool = False
    """Whether the stack is from a child of the rank's main Python process, such as a data loader."""
    gil_held: bool = False
    """Whether one thread of the process held the GIL, so that no other could run."""
    count: int = 1
    """The number of threads with this stack across all of ``ranks``."""


class Unanswered(Struct, frozen=True, gc=False, kw_only=True):
    """Ranks with a process whose stacks are missing."""

    ranks: tuple[int, ...]
    reason: str


class Activity(StrEnum):
    """What a rank's main thread is doing."""

    CODE = "code"
    """Anything that does not involve other ranks."""
    LOADER = "loader"
    DEBUGGER = "debugger"
    ENDING = "ending"
    """The script has returned or raised, or destroys its process group."""
    COLLECTIVE = "collective"
    MESSAGE = "message"
    """A send or a receive."""
    MEETING = "meeting"
    """``init_process_group``."""
    MAY_WAIT = "may_wait"
    """A call that usually waits for other ranks, although nothing shows for which."""
    UNKNOWN = "unknown"


class ProcessState(StrEnum):
    """The condition of a rank's process."""

    ASLEEP = "asleep"
    RUNNING = "running"
    DISK = "disk"
    """The process waits for a disk or a driver, and cannot be interrupted."""
    HOLDS_GIL = "holds_gil"
    STOPPED = "stopped"
    FAILED = "failed"
    """The script has ended with an error, or has raised one because it waited in vain."""
    FINISHED = "finished"


class Collective(Struct, frozen=True, gc=False, kw_only=True):
    """A collective that a rank has entered."""

    number: int = 0
    """The sequence number within its process group, or 0 if it is unknown."""
    name: str
    tensors: str = ""
    """The dtypes and sizes of its inputs, such as ``float[4, 8]``."""


class GroupProgress(Struct, frozen=True, gc=False, kw_only=True):
    """How far a rank has come in one process group, according to torch's Flight Recorder."""

    name: str
    ranks: tuple[int, ...] = ()
    """The members, or empty if these are all ranks."""
    entered: int
    completed: int
    """The sequence number up to which no collective is pending."""
    recent: tuple[Collective, ...] = ()
    """The collectives around the first pending one, or else the last ones."""
    has_started: bool | None = None
    """Whether the rank's GPU has come to the first pending one, or None if no start event tells."""
    pending_bytes: int = 0
    """The size of that collective."""


class Spot(Struct, frozen=True, gc=False, kw_only=True):
    """The few frames of a stack that tell where a thread is."""

    site: str = ""
    """The innermost frame of the user's own code, or else the most telling one."""
    frames: tuple[str, ...] = ()
    """That frame and up to two others, most recent call last."""
    line: str = ""
    """The source of ``site``, if that calls no further Python code."""


class Standing(Struct, frozen=True, gc=False, kw_only=True):
    """What one or more ranks are doing."""

    ranks: tuple[int, ...]
    activity: Activity = Activity.UNKNOWN
    state: ProcessState = ProcessState.ASLEEP
    """While a rank waits for its loader, this is the state of the loader's process."""
    spot: Spot = Spot()
    loader: Spot | None = None
    """Where a process of the awaited loader is, unless all of them are idle."""
    call: str = ""
    """The function of ``torch.distributed`` that the main thread is in."""
    error: str = ""
    """The error that the rank has raised or is handling."""
    failed_at_once: bool = False
    """Whether the rank has failed as soon as it had entered its last collective."""
    peers: tuple[int, ...] = ()
    """The ranks with which a send or a receive is pending."""
    groups: tuple[GroupProgress, ...] = ()
    """The rank's process groups, starting with the one used last."""
    timeout_s: float = 0.0
    """The longest timeout of the groups in which the rank waits, or 0 if it is unknown."""
    device: str = ""
    """The rank's device, such as ``cuda:1``, if that is not known to have come to any of the pending collectives."""
    gpu: str = ""
    """The UUID of that device."""


class Place(Struct, frozen=True, gc=False, kw_only=True):
    """Ranks that stand at the same point, and what they wait for."""

    standing: Standing
    """What the ranks are doing, without their groups and peers."""
    collective: Collective | None = None
    """The collective that the ranks wait in."""
    missed: Collective | None = None
    """The collective in which others wait for these ranks."""
    group: tuple[int, ...] = ()
    """The members of that collective's group, if it is one small part of the job."""
    awaited: tuple[int, ...] = ()
    """The ranks that they wait for, if these are known and few."""


class HoldupKind(StrEnum):
    """The pattern in which ranks wait for each other."""

    LATE = "late"
    """Some ranks are awaited and wait for nobody."""
    TOO_LATE = "too_late"
    """Some ranks have come to a collective only after others had timed out in it."""
    UNEVEN = "uneven"
    """Some ranks wait for others, whose script has come to its end."""
    MISMATCH = "mismatch"
    """Members of a group have entered different collectives."""
    CIRCLE = "circle"
    ARRIVED = "arrived"
    """All members of a group have entered a collective, which does not complete.

    If ranks are at fault, their processes have queued it, but their GPUs have never started it.
    """
    NOBODY_WAITS = "nobody_waits"
    UNCLEAR = "unclear"


class Holdup(Struct, frozen=True, gc=False, kw_only=True):
    """The conclusion from the standings of all ranks, if the job makes no progress."""

    kind: HoldupKind
    ranks: tuple[int, ...] = ()
    """The ranks at fault, or empty if the evidence does not decide."""
    places: tuple[Place, ...] = ()
    """Where the ranks stand, starting with the odd ones."""
    others: int = 0
    """The number of ranks at further places."""
    is_computing: bool = False
    """Whether a rank that waits for no other was using the CPU."""


class Stacks(Struct, frozen=True, gc=False, kw_only=True):
    """The deduplicated stacks of a job's ranks. Main threads come first, starting with the stacks that the fewest ranks
    share.
    """

    stacks: tuple[Stack, ...] = ()
    unanswered: tuple[Unanswered, ...] = ()
    left_out: int = 0
    """The number of entries omitted because of the size limit."""
    standings: tuple[Standing, ...] = ()
    """What each rank was doing. An incident keeps only the ``holdup`` that follows from them."""
    holdup: Holdup | None = None

    def place_of(self, rank: int | None) -> str:
        """Return the innermost frame of a rank's main thread, or "" if it is unknown."""
        own = (stack for stack in self.stacks if rank in stack.ranks and not stack.in_child)
        return next(
            (stack.frames[-1] for stack in own if stack.thread == MAIN_THREAD and stack.frames), ""
        )
