"""What a script's process and its host showed when a rank ended before its time."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final

from msgspec import Struct

NO_SPACE: Final = re.compile(
    r"No space left on device|[Qq]uota exceeded|StorageFull|Not enough (free )?disk space|database or disk is full"
    # These do not give their reason.
    r"|PytorchStreamWriter failed writing|unexpected pos \d+ vs|basic_ios::clear|\d+ requested and \d+ written"
    r"|unable to (write to|resize) file <|Error while creating shared memory segment|out of shared memory"
)
"""The errors that a full file system causes."""
STANDBY: Final = "standby"
"""The name of a ``MemoryUser`` that is a rank's standby process."""


class Raised(Struct, frozen=True, gc=False, kw_only=True):
    """The exception with which a script leaves, as its own process saw it."""

    at: float
    """The Unix time at which it was first seen, which is before any exit handler has run."""
    traceback: str
    """A traceback in Python's format, with only the script's innermost frames and the one that raised."""
    error: str = ""
    """The line of that traceback with the last exception; empty for a call of ``sys.exit``."""
    exit_code: int | None = None
    """The code that the script passed to ``sys.exit``, or None for any other exception."""


class Proof(StrEnum):
    """What the kernel says about whether it has killed a process for lack of memory."""

    LOG = "log"
    """Its log names the process."""
    COUNTER = "counter"
    """The count of such kills in the process's control group rose as the process died."""
    UNSURE = "unsure"
    """A count rose at about that time, but may have risen for another process."""
    INNOCENT = "innocent"
    """The kernel has killed nothing at that time, or only other processes."""
    UNKNOWN = "unknown"
    """Neither its log nor a counter can be read."""


class MemorySample(Struct, frozen=True, gc=False, array_like=True):
    """The use of memory at one moment of a start."""

    age_s: int
    """The time from this sample to the kill."""
    step: int
    rank_mib: int
    """The private memory of the rank and its child processes."""
    total_mib: int
    """The memory that counts against the limit, of all processes."""


class MemoryUser(Struct, frozen=True, gc=False, array_like=True):
    """A process with its private memory."""

    rank: int | None
    """The rank of this run to which it belongs, if any."""
    name: str
    """The kernel's name for it, ``STANDBY``, or empty for the rank's own process."""
    mib: int


class Kill(Struct, frozen=True, gc=False, kw_only=True):
    """The facts about memory when one of a rank's processes got SIGKILL."""

    proof: Proof
    is_of_worker: bool = False
    """Whether the process was the worker's own, whose memory nobody follows."""
    limit_mib: int = 0
    """The limit that was reached, or else the tightest one."""
    is_cgroup: bool = False
    """Whether the limit is a control group's, and not the host's memory."""
    victim_mib: int = 0
    """The size of the killed process, or 0 if it is not known."""
    shared_mib: int = 0
    """The shared memory and files in memory that count against the limit."""
    curve: tuple[MemorySample, ...] = ()
    """Samples of the whole start, oldest first, and denser at its end."""
    users: tuple[MemoryUser, ...] = ()
    """The biggest users of memory under the limit, the biggest first."""


class Disk(Struct, frozen=True, gc=False, kw_only=True):
    """A file system at the moment at which a write failed."""

    mount: str
    size_bytes: int
    free_bytes: int
    inodes: int = 0
    """The total number of inodes, or 0 if the file system has no fixed number."""
    free_inodes: int = 0
    path: str = ""
    """The file that could not be written, or empty if it is not known."""

    @property
    def lacks_inodes(self) -> bool:
        return self.inodes > 0 and self.free_inodes == 0

    @property
    def is_full(self) -> bool:
        """Whether next to nothing is free. A file system refuses writes a little before its last block."""
        margin_bytes = min(self.size_bytes // 50, 256 * 2**20)
        return self.lacks_inodes or (self.size_bytes > 0 and self.free_bytes <= margin_bytes)


class EndEvidence(Struct, frozen=True, gc=False, kw_only=True):
    """The evidence about the end of one rank's script."""

    raised: Raised | None = None
    kill: Kill | None = None
    disk: Disk | None = None
    crash: str = ""
    """The Python frames of the thread that got a fatal signal, innermost first, as ``faulthandler`` lists them."""
    last_words: tuple[str, ...] = ()
    """The last message of native code before a crash, or the last lines of output before an exit."""
    is_at_exit: bool = False
    """Whether the script had come to its end without an error, and a signal ended its interpreter."""
