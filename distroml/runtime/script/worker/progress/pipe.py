"""The messages that a script sends to its worker (``injected.line``), and the reading end of their pipe."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Callable
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import JsonDecoder
from distroml.model.jobs.evidence.ends import Disk
from distroml.model.jobs.evidence.repeats import Repeat
from distroml.model.jobs.evidence.replicas import (
    Checksum,
    Count,
    Line,
    Look,
    Rounding,
    SameOrder,
    Skips,
)
from distroml.model.jobs.evidence.warnings import NotFinite, Pace
from distroml.model.layout import obstacles
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import BatchKeeper
from distroml.model.layout.script_plan import Front
from distroml.runtime.script.inside.injected.line import BELL
from distroml.runtime.script.inside.log import LAST_STEP

PIPE_BYTES = 1024 * 1024
MAX_LINE_BYTES = 4096

_Step = Annotated[int, Meta(ge=0, le=LAST_STEP)]
_Told = Obstacle | tuple[str, dict[str, str]]
"""An obstacle, or the code and details by which ``injected`` names one."""


def received(told: _Told | None) -> Obstacle | None:
    return obstacles.named(*told) if isinstance(told, tuple) else told


class News(Struct, frozen=True, tag=True, array_like=True):
    """A script's message. Each subclass is one kind."""


class Started(News, frozen=True):
    """An interpreter has loaded the reporting hooks."""

    pid: int


class Imported(News, frozen=True):
    """A process of the script has read a file of the user's code. The times are on the file system's clock."""

    name: str
    checksum: int
    changed_ns: int
    read_ns: int
    is_fresh: bool
    """Whether the file is newer than the process, so that the script may have generated it."""

    def is_edit_of(self, earlier: Imported) -> bool:
        """Return whether the user has changed the file since ``earlier`` was read."""
        has_changed = self.checksum != earlier.checksum and self.changed_ns >= earlier.read_ns
        return has_changed and not earlier.is_fresh


class Waits(News, frozen=True):
    """A standby process is blocked until its release, before the action described by ``before``."""

    before: str


class Held(News, frozen=True):
    """The kernel holds a standby process in native code, before the effect that ``reason`` describes."""

    reason: str
    preload: str
    """The module that it was preloading, or "" if the script itself has led there."""


class Unguarded(News, frozen=True):
    """A standby process cannot be guarded, and therefore runs none of the user's code."""

    reason: str


class Recorded(News, frozen=True):
    """The script has written the recording against which a standby process can rehearse, unless there is an obstacle."""

    obstacle: _Told | None = None


class Warm(News, frozen=True):
    """A process has come to a step boundary without the other ranks, and waits there for a generation."""


class Stays(News, frozen=True):
    """Whether a loop could stay in its process after a failure."""

    can_stay: bool
    joins_gpus: bool = False
    """Whether it has a group among GPUs, whose link can fail without any process."""


class PrefersSave(News, frozen=True):
    """A restart would begin the script's loop at its own save, if that is newer than the snapshot."""


class LostPeer(News, frozen=True):
    """A loop's connection to another rank has failed. It waits briefly for the generation to end, so that it can stay."""

    link_error: str = ""
    """The error of a group among GPUs. No process need have failed, so the worker must end the generation."""


class Refuses(News, frozen=True):
    """A process that rehearses or discards a step has ended, because it could not go on without harm."""

    obstacle: _Told


class Meets(News, frozen=True):
    """The script is waiting for the other ranks in ``init_process_group``."""


class Met(News, frozen=True):
    """The script has returned from ``init_process_group``, or has imported JAX or TensorFlow."""


class Stepped(News, frozen=True):
    """The script's optimizers have made a step."""

    monotonic_s: float
    step: _Step | None = None
    """The optimizer's own step count, if it has one. It is sent only with the first step."""
    pid: int = 0


class Trains(News, frozen=True):
    """The script has made its first step, at ``at_ns`` on the file system's clock."""

    at_ns: int
    needs_resume_argument: bool
    has_framework: bool = False
    library: str = ""
    """The installed package that has its loops, if one does."""


class SaveBegins(News, frozen=True):
    """The training thread has started to serialize state, for the first time since its last step."""

    at_ns: int
    step: _Step | None
    """The current step if the script's loop counts steps itself, or None."""


class SaveEnds(News, frozen=True):
    """The script has made its first step since ``SaveBegins``."""

    at_ns: int


class Declared(News, frozen=True):
    """The script has called ``distroml.saved``."""

    at_ns: int
    step: _Step | None


class Saved(News, frozen=True):
    """``torch.save`` has written a file, or a distributed checkpoint has got its metadata."""

    modified_ns: int
    step: _Step | None = None
    steps_ago: _Step = 0
    """The number of steps made while the checkpoint was written in the background."""


class Loaded(News, frozen=True):
    """Torch has loaded a checkpoint file with this modification time."""

    modified_ns: int


class Logged(News, frozen=True):
    """One value of ``distroml.log``."""

    step: _Step | None
    name: str
    value: float


class FallsBack(News, frozen=True):
    """The script has disabled recovery in place, although the job requests it."""

    obstacle: _Told
    step: _Step | None = None
    """The number of steps that the script's loop had counted, or None if it had not started."""


class AtRisk(News, frozen=True):
    """A failure would currently restart the script. None withdraws the report."""

    obstacle: _Told | None


class CaughtUp(News, frozen=True):
    """The script has the state of a job that recovers in place, and could send it to a replacement process."""

    step: _Step | None = None


class Observes(News, frozen=True):
    """The script's controller has learned more about it. The fields are as in ``Observed``."""

    front: Front
    name: str
    sharding: str


class Elastic(News, frozen=True):
    """The script uses ``distroml.elastic``, which has its own recovery."""


class ElasticLoop(News, frozen=True):
    """The loop of ``distroml.elastic`` begins. The fields are as in ``ScriptFact``."""

    has_pieces: bool
    copy_every_n_steps: _Step


class InMemory(News, frozen=True):
    """The script takes a memory snapshot every ``every_n_steps`` steps; 0 means that it has none yet."""

    every_n_steps: _Step
    rereading_s: _Step = 0
    """How long a restart would read data again to reach this snapshot."""
    is_estimate: bool = False
    """Whether the interval has yet to be measured."""


class Resizable(News, frozen=True):
    """How the script's snapshot would go on with another number of ranks. The fields are as in ``Resizing``."""

    obstacle: _Told | None
    global_batch: _Step
    keeper: BatchKeeper


class Counted(News, frozen=True):
    """The step count of a loop that restarts from memory, sent when it starts and after each step."""

    monotonic_s: float
    step: _Step
    has_stepped: bool


class StartsOver(News, frozen=True):
    """Whether the start that began at ``began_ns`` has made its first step without reading one of the run's saves."""

    began_ns: Annotated[int, Meta(ge=0, lt=2**62)]
    is_over: bool


class Notice(News, frozen=True):
    """A message for the terminal of ``distroml-run``. One that is not due waits for ``NoticeIsDue`` or the script's end."""

    text: str
    is_due: bool


class NoticeIsDue(News, frozen=True):
    """The waiting notices are to be printed now, or else dropped."""

    is_due: bool


class Checked(News, frozen=True):
    """What the script knows about its losses and weights. The other fields are as in ``Numerics``."""

    count: _Step | None
    """The number of optimizer steps of the process, in which the steps are given; None if its loop numbers them."""
    clear_step: _Step
    finding: NotFinite | None
    is_settled: bool


class Paced(News, frozen=True):
    """The script has completed a stretch of steps."""

    pace: Pace


class LooksAgain(News, frozen=True):
    """The ranks begin their comparisons anew, and may number their steps differently than before."""


class Grouped(News, frozen=True):
    """The script has something in common with other ranks. The fields are as in ``Series``."""

    key: Checksum
    size: Count
    line: Line
    names: bytes
    optimizer_step: _Step | None
    optimizer_state: Checksum


class Looked(News, frozen=True):
    """The next look of the series that was ``Grouped`` with this key."""

    key: Checksum
    look: Look
    marks: bytes


class Skipping(News, frozen=True):
    """The script's updates keep failing."""

    skips: Skips


class RepeatsOrder(News, frozen=True):
    """The script trains on an order of its samples that it has had before."""

    same_order: SameOrder


class Rounds(News, frozen=True):
    """The script's processor has computed the fixed sample."""

    rounding: Rounding


class Repeatable(News, frozen=True):
    """The ranks would go back if their weights were spoiled after this step. None withdraws that."""

    step: _Step | None


class Repeats(News, frozen=True):
    """The ranks are about to go back for spoiled weights, or have seen whether that recurs."""

    repeat: Repeat


Comparison = LooksAgain | Grouped | Looked | Skipping | RepeatsOrder | Rounds | Repeatable | Repeats


class Raises(News, frozen=True):
    """An exception is on its way out of a process. The fields are as in ``Raised``."""

    pid: int
    monotonic_s: float
    traceback: str
    exit_code: int | None
    is_leaving: bool
    """Whether it has reached the top of the script or ended its process group. A mere ``sys.exit`` may be caught."""


class Returned(News, frozen=True):
    """An interpreter is exiting, and no exception has reached the top of its script."""

    pid: int


class Appends(News, frozen=True):
    """The script has opened a file to append to it, which ``is_old`` if it was last written before this start."""

    path: str
    is_old: bool


class WriteFailed(News, frozen=True):
    """A write to this file system has failed just now."""

    disk: Disk


_decoder: JsonDecoder[News] = JsonDecoder(reduce(or_, News.__subclasses__()), strict=False)


class ProgressPipe:
    """The worker's end of the named pipe for a script's messages. The constructor creates it, and its bell."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path, 0o600)
        # Open it for writing too, or reads would see end-of-file whenever there is no writer.
        self.descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        with contextlib.suppress(OSError):
            fcntl.fcntl(self.descriptor, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        os.mkfifo(path.with_name(BELL), 0o600)
        self.bell = os.open(path.with_name(BELL), os.O_RDWR | os.O_NONBLOCK)
        self._rest = b""
        self.listener: Callable[[News], None] = lambda message: None
        """A callback that sees each message as it is read."""

    def read(self) -> list[News]:
        """Return the messages received since the last call, skipping malformed ones."""
        try:
            data = os.read(self.descriptor, PIPE_BYTES)
        except BlockingIOError:
            return []
        *lines, rest = (self._rest + data).split(b"\n")
        self._rest = rest[:MAX_LINE_BYTES]
        messages = []
        for line in lines:
            with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                messages.append(_decoder.decode(line))
        for message in messages:
            self.listener(message)
        return messages

    def has_rung(self) -> bool:
        """Return whether the script has rung the bell since the last call. Call it before ``read``."""
        try:
            return bool(os.read(self.bell, MAX_LINE_BYTES))
        except BlockingIOError:
            return False

    def close(self) -> None:
        os.close(self.bell)
        os.close(self.descriptor)
