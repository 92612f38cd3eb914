"""The pipe through which a script reports to its worker, and the names that both sides share.

Messages are lines of JSON. A named pipe is reachable through shells and forks, and short writes of several processes
never interleave.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # unlike signal, it is loaded already
import contextlib
import json
import os
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    Named = tuple[str, dict[str, str]]
    Told = Named | dict[str, str]
    """An obstacle for the pipe: as ``obstacle`` names it, or the fields of one that DistroML has made."""

DIRECTORY = "DISTROML_PROGRAM"
"""The variable with the program directory, to which the paths below are relative.

It also marks all processes that descend from one start of a script.
"""
GATE = "DISTROML_GATE"
"""The variable with the descriptor on which a standby process is released."""
REHEARSES = "DISTROML_REHEARSES"
"""The variable that is set if a rank should record its collectives for a rehearsal."""
SANDBOX = "DISTROML_SANDBOX"
"""The variable by which a spawned process finds the sandbox that its parent is in."""
IN_PLACE = "DISTROML_IN_PLACE"
"""The variable that is 1 if the job requests recovery in place."""
FRONTS = "DISTROML_FRONTS"
"""The variable with the module of DistroML that installs the hooks of a recovery, if the script needs one."""
MARKS = "DISTROML_MARKS"
"""The variable with the text of the project's file of stored marks, which is the same on all hosts."""
JOINS = "DISTROML_JOINS"
"""The variable with the start time (Unix nanoseconds) of a replacement process that recovers in place."""
AMONG_SURVIVORS = "DISTROML_AMONG_SURVIVORS"
"""The variable that is set if a script starts among survivors, in place or with ``distroml.elastic``."""
RESTART = "DISTROML_RESTART"
"""The variable with the settings of ``workdir.unread_saves``, as JSON, in a script that ``distroml-run`` has restarted."""
STATE_SOCKET = "DISTROML_STATE_SOCKET"
"""The path of the socket of the process that writes the script's state, if one does."""
STATE_DIR = "DISTROML_STATE_DIR"
"""The variable with the absolute path of the state directory, if that is a folder."""
RESIZES = "DISTROML_RESIZES"
"""The variable that is set if the run may go on with another number of ranks, as ``--nnodes MIN:MAX`` allows."""
BATCH_RANKS = "DISTROML_BATCH_RANKS"
"""The variable with the number of ranks whose global batch the script's loaders are to keep."""
FROM_MEMORY = "DISTROML_FROM_MEMORY"
"""The variable with the generation of a restarted script that may resume from memory, until it comes to its loop."""
HIDES_FILES = "DISTROML_HIDES_FILES"
"""The variable that is set, beside ``FROM_MEMORY``, if the run's own files are to be hidden from the script's setup."""
DRILL = "DISTROML_DRILL"
"""The variable with the settings of ``distroml drill``, as JSON."""
LIST_HOOKS = "DISTROML_LIST_HOOKS"
"""The variable that is 1 if the first rank of each host should print its hooks."""
LAUNCHER = "DISTROML_LAUNCHER"
"""The variable with the private directory of ``distroml-run``, set in all of its descendants."""
SILENCE = "silence"
"""The file in that directory that is touched while another host with ranks is silent."""
LEAVING = "leaving"
"""The file in that directory that exists while the launcher holds SIGTERM back, until spares are warm."""
FINISHED = "finished-"
"""The prefix of a file in that directory for each start of a script that has succeeded and left processes running.

The name of the start's ``DIRECTORY`` follows.
"""
ENDPOINT_PORT = "DISTROML_ENDPOINT_PORT"
"""The variable with the rendezvous port of ``distroml-run``, if torchrun would have its store there."""
RUN_ID = "DISTROML_RUN_ID"
"""The variable with the script's original ``TORCHELASTIC_RUN_ID``, unless that is the job's id."""
STREAMS, HELD_ERRORS = "streams.json", "errors"
"""The files with the standard streams' targets and a standby process's stderr, under ``distroml-run``."""
PIPE, IMPORTS, HELD_OUTPUT, ORDERS = "pipe", "imports", "output", "standby.json"
BELL = "bell"
"""The pipe that wakes a calm worker, which otherwise reads the messages only every few seconds."""
RECORDING = "recording"
"""The file with a rank's recorded collectives. A standby process that has one from its start rehearses."""
COMPILED = "compiled"
"""The file in which a script's processes note the files of ``torch.compile`` that they use."""
SURVIVOR_ORDERS = "orders"
ARM, HOLD, DISCARD, RELEASE = "arm", "hold", "discard", "release"
"""The pipe through which a worker tells a loop that it may stay after a failure, and the orders (``warm.orders``)."""
GROW = "grow"
"""The file by which a worker asks its script to end with a snapshot at a step boundary, so that the run can grow."""
CRASHES = "crashes"
"""The file to which ``faulthandler`` appends the frames of a thread that crashes."""
CAUGHT_UP = "caught-up"
"""The marker file that exists once a replacement process has reached the survivors' step."""
FILES, BOUNDARIES = "../../files", "../../keeping/boundaries"
"""The working directory, and the folder with a boundary file for each training process, named by pid."""
ORIGINALS = "../../keeping/originals"
"""The folder for backups of files that a replacement process changes (``injected.in_place.originals``)."""
EXTERNAL, JOURNALS = "../../keeping/external", "../../keeping/journals"
"""The settings and the write journals of an external working directory (``workdir.external``)."""
READS = "../../keeping/reads"
"""The folder in which the processes of a restarted script record the saves that they have read."""
NODES, TRANSFERS = "../../keeping/nodes.json", "../../keeping/transfers"
"""The list of the job's nodes, and the folder for partial transfers (``workdir.other_nodes``)."""
HANDOVER = "../../keeping/handover"
"""The folder of files that this node serves to those that may take over ranks."""
MEMORY = "../../keeping/memory"
"""The folder with one socket per worker, through which scripts hand over their memory snapshots."""
LOG_CLAIMS = "../../keeping/logs"
"""The folder that records which ranks of this node write which logs."""
SAVED, KEPT = f"{BOUNDARIES}/saved", "../../keeping/kept"
"""The file touched after a step that saved, and the file with the time up to which saves are committed."""
AGREED = "../../keeping/agreed"
"""The file with the time up to which saves would also be found by a restart of all ranks."""
COUNT, PASSED_NS, WAITS_AT, DECLARED, DECLARED_NS, HOLD_AT, HOLD_NS, ANSWERED = range(8)
"""The indices of the 64-bit fields at the start of a boundary file.

``detection.boundaries`` explains them. The worker writes the last three.
"""
FIELDS_BYTES, BOUNDARIES_BYTES = 64, 4096
"""The size of the fields, and of the whole boundary file.

The fields are followed by the NUL-terminated paths that threads are saving, and one more NUL.
"""
LOCK = "../../keeping/lock"
"""The lock file that a worker holds while it scans the working directory."""
FILE_CLOCK = 5
"""CLOCK_REALTIME_COARSE: no file that is changed later gets an earlier time than this clock shows."""
_OF_STEPS = frozenset(
    (
        *("Stepped", "Trains", "Counted", "Logged", "Checked", "Paced", "Raises", "WriteFailed"),
        *("SaveBegins", "SaveEnds", "Saved", "Declared", "Loaded", "Returned"),
        *("LooksAgain", "Grouped", "Looked", "RepeatsOrder", "Skipping", "Rounds"),
    )
)
"""The messages that would be false in a step that is discarded."""
_ROUTINE = frozenset(
    ("Stepped", "Counted", "Logged", "Checked", "Paced", "InMemory", "Looked", "Repeatable")
)
"""The messages of calm training, for which the bell does not ring."""
MAX_UNRUNG_BYTES = 24 * 1024
"""The size of the routine messages of one second at which it rings all the same, before the smallest pipe is full."""
MAX_DETAIL_CHARACTERS = 300
ABORT_S = 15
"""How long a survivor may take to abort its process groups, before all ranks restart instead."""


def obstacle(code: str, **details: object) -> Named:
    """Name an entry of ``distroml.model.layout.obstacles``, which this package cannot import."""
    return code, {name: str(detail)[:MAX_DETAIL_CHARACTERS] for name, detail in details.items()}


def is_under_torchrun() -> bool:
    """Return whether this process was started by a torchrun that the script itself has launched."""
    original_id = os.environ.get(RUN_ID, os.environ.get("DISTROML_JOB_ID"))
    return os.environ.get("TORCHELASTIC_RUN_ID") != original_id


def is_left_running(directory: str) -> bool:
    """Return whether the rank whose ``DIRECTORY`` this process has inherited has finished under ``distroml-run``."""
    if LAUNCHER not in os.environ:
        return False
    finished = os.path.join(os.environ[LAUNCHER], FINISHED + os.path.basename(directory))
    return os.path.exists(finished) or not os.path.isdir(directory)


class Line:
    """The script's end of the pipe to its worker. Without a reader, messages are silently dropped."""

    def __init__(self, directory: str) -> None:
        self._pipe: int | None = None
        self._bell: int | None = None
        self._second = self._bytes_in_second = 0
        self.is_dry: Callable[[], bool] = bool
        """Returns whether the script's steps are being discarded."""
        with contextlib.suppress(OSError):
            self._pipe = os.open(os.path.join(directory, PIPE), os.O_WRONLY | os.O_NONBLOCK)
            os.set_blocking(self._pipe, True)
            # As its own reader, it never gets SIGPIPE.
            self._bell = os.open(os.path.join(directory, BELL), os.O_RDWR | os.O_NONBLOCK)

    def tell(self, kind: str, *fields: object) -> None:
        """Send one of the messages of ``progress.pipe``."""
        if self._pipe is None or (kind in _OF_STEPS and self.is_dry()):
            return
        try:
            if _signal.getsignal(_signal.SIGPIPE) != _signal.SIG_IGN:
                _check_reader(self._pipe)
            size = os.write(self._pipe, json.dumps([kind, *fields]).encode() + b"\n")
        except OSError:
            self._pipe = None
            return
        if self._second != (second := int(time.monotonic())):
            self._second, self._bytes_in_second = second, 0
        self._bytes_in_second += size
        if kind not in _ROUTINE or self._bytes_in_second >= MAX_UNRUNG_BYTES:
            self._bytes_in_second = 0
            self.ring()

    def ring(self) -> None:
        """Have the worker read the messages now."""
        if self._bell is not None:
            with contextlib.suppress(OSError):  # it has rung often enough
                os.write(self._bell, b"\0")


def _check_reader(pipe: int) -> None:
    """Raise ``BrokenPipeError`` if nobody reads a pipe. A write would signal a process that has outlived its rank."""
    import select

    errors = select.poll()
    errors.register(pipe, 0)
    if errors.poll(0):
        raise BrokenPipeError
