"""The causes of failures, and the grounds for not restarting. The tables of ``docs/reference/causes.md`` are made from them.

Codes are stored in the log, so a new one needs a new level. Reasons and advice may be reworded at any time.
"""

from __future__ import annotations

from enum import Enum, StrEnum
from typing import Final, NamedTuple

from msgspec import Struct


class CauseCode(StrEnum):
    """What has ended a generation."""

    KILLED = "killed"
    LOADER_KILLED = "loader_killed"
    HOST_LOST = "host_lost"
    HOST_SILENT = "host_silent"
    DEVICE = "device"
    NETWORK = "network"
    TIMEOUT = "timeout"
    STANDSTILL = "standstill"
    NOT_WAITING = "not_waiting"
    UNRESPONSIVE = "unresponsive"
    NOT_ADOPTED = "not_adopted"
    SUSPENDED = "suspended"
    OWN_ERROR = "own_error"
    OWN_ERROR_AGAIN = "own_error_again"
    LEFT_EARLY = "left_early"
    STATE_REFUSED = "state_refused"
    STATE_UNUSABLE = "state_unusable"
    SETUP_REPEATED = "setup_repeated"
    SPOILED = "spoiled"
    NO_SAVE_YET = "no_save_yet"
    WARM_FAILED = "warm_failed"
    IN_PLACE_FAILED = "in_place_failed"
    STORE_OUTDATED = "store_outdated"
    HOST_LEAVES = "host_leaves"
    GROWS = "grows"
    OTHER = "other"


class Prospect(Enum):
    """Whether ``distroml-run`` expects another outcome from a restart. The values are the manual's words."""

    GOOD = "yes"
    UNLESS_REPEATED = "unless it repeats"
    NONE = "no"


class Explanation(NamedTuple):
    """The meaning of a cause for people, and for the decision on a restart."""

    prospect: Prospect
    reason: str
    advice: str = ""


_YES, _ONCE, _NO = Prospect
_RAISE_LIMIT: Final = "If such a pause is normal, raise the hang limit."
CAUSES: Final[dict[CauseCode, Explanation]] = {
    CauseCode.KILLED: Explanation(
        _YES,
        "a rank got SIGKILL, SIGTERM or SIGHUP",
        "The verdict says whether the kernel killed it for lack of memory.",
    ),
    CauseCode.LOADER_KILLED: Explanation(
        _YES,
        "a DataLoader worker got such a signal, or the kernel killed another child of a rank for memory",
        "If memory was short, use fewer loader workers or a smaller batch.",
    ),
    CauseCode.HOST_LOST: Explanation(
        _YES,
        "a host is down or cut off, or its node has restarted",
        "Look at that host's kernel log and network, and at your scheduler's record of it.",
    ),
    CauseCode.HOST_SILENT: Explanation(
        _YES, "ranks failed while a host was silent", "Check the network between the hosts."
    ),
    CauseCode.DEVICE: Explanation(
        _YES,
        "a GPU reported an error",
        "Look for Xid errors in that host's kernel log (dmesg), and at nvidia-smi.",
    ),
    CauseCode.NETWORK: Explanation(
        _ONCE,
        "all failed ranks have only lost a connection",
        "Check the network between the hosts, and their kernel logs.",
    ),
    CauseCode.TIMEOUT: Explanation(
        _ONCE,
        "a rank waited for others until the script's timeout",
        "If it only needs longer, raise the timeout of init_process_group.",
    ),
    CauseCode.STANDSTILL: Explanation(
        _ONCE,
        "no rank completed a step within the hang limit, or all ranks waited far longer than a step",
        _RAISE_LIMIT,
    ),
    CauseCode.NOT_WAITING: Explanation(
        _ONCE, "a rank stayed outside of any collective until the hang limit", _RAISE_LIMIT
    ),
    CauseCode.UNRESPONSIVE: Explanation(
        _YES,
        "a rank's worker did not respond until the hang limit",
        "Look at that host's load and memory.",
    ),
    CauseCode.NOT_ADOPTED: Explanation(
        _YES, "a worker did not respond after its node had started again"
    ),
    CauseCode.SUSPENDED: Explanation(
        _YES,
        "a signal or a debugger suspended a rank, in a run with a hang limit",
        "Find out what suspended it.",
    ),
    CauseCode.OWN_ERROR: Explanation(
        _NO,
        "the script raised an exception, exited with an error or crashed",
        "The verdict names the line.",
    ),
    CauseCode.OWN_ERROR_AGAIN: Explanation(
        _NO,
        "the script had the same error after a resume from a memory snapshot",
        "If a restart follows, it begins at the script's own save.",
    ),
    CauseCode.LEFT_EARLY: Explanation(
        _NO,
        "a rank exited with code 0 while the others still needed it",
        "All ranks must take part in every collective. Look for an exit, return or break that only some ranks "
        "reach, or for ranks with different numbers of batches.",
    ),
    CauseCode.STATE_REFUSED: Explanation(
        _NO,
        "the script does not continue from its saved state",
        "The message before the verdict says what has changed.",
    ),
    CauseCode.STATE_UNUSABLE: Explanation(
        _YES, "a snapshot or a saved state cannot be used, and gives way to an older one"
    ),
    CauseCode.SETUP_REPEATED: Explanation(
        _YES, "the setup runs once more, to tell your changes from values that differ in every start, or to get past a guard of its output folder"
    ),
    CauseCode.SPOILED: Explanation(
        _YES,
        "the weights are no longer finite, or one replica has departed, so the ranks repeat the steps since their snapshot",
        "A warning says whether it has recurred.",
    ),
    CauseCode.NO_SAVE_YET: Explanation(
        _YES, "the script got the arguments of --on-restart before its first save, and starts without them"
    ),
    CauseCode.WARM_FAILED: Explanation(
        _YES, "a warm process cannot continue, and leaves its place to a new one"
    ),
    CauseCode.IN_PLACE_FAILED: Explanation(
        _YES, "recovery in place is given up, and all ranks restart"
    ),
    CauseCode.STORE_OUTDATED: Explanation(
        _YES, "the script's torch is too new for DistroML's store, so rank 0 hosts one"
    ),
    CauseCode.HOST_LEAVES: Explanation(_YES, "the distroml-run of one host has received a signal"),
    CauseCode.GROWS: Explanation(_YES, "the run continues on more hosts"),
    CauseCode.OTHER: Explanation(_YES, "anything else, such as a drain or a failed worker process"),
}  # fmt: skip
STANDSTILLS: Final = (CauseCode.STANDSTILL, CauseCode.NOT_WAITING, CauseCode.UNRESPONSIVE)
"""The causes that the hang limit detects."""


class Refusal(StrEnum):
    """Why no restart has followed a failure."""

    OWN_ERROR = "own_error"
    MISMATCH = "mismatch"
    REPEATED = "repeated"
    SCRIPT_ENDED = "script_ended"
    USED_UP = "used_up"
    NO_PROGRESS = "no_progress"
    HOPELESS = "hopeless"


class Grounds(NamedTuple):
    """The meaning of a refusal for people. ``{limit}`` in the reason stands for the job's ``max_restarts``."""

    reason: str
    advice: str = ""


_ASK: Final = "To restart all the same, pass --max-restarts."
REFUSALS: Final[dict[Refusal, Grounds]] = {
    Refusal.OWN_ERROR: Grounds("the script has failed by itself"),
    Refusal.MISMATCH: Grounds(
        "the ranks have entered different collectives, which a restart would repeat or skip", _ASK
    ),
    Refusal.REPEATED: Grounds("the start before failed in the same way, at the same step and line", _ASK),
    Refusal.SCRIPT_ENDED: Grounds("the script had come to its end on all ranks", _ASK),
    Refusal.USED_UP: Grounds("--max-restarts is {limit}"),
    Refusal.NO_PROGRESS: Grounds("the limit of restarts without progress is {limit}"),
    Refusal.HOPELESS: Grounds("a retry would meet the same error"),
}  # fmt: skip


class Moment(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """How far the ranks had come when they failed."""

    stalled_at: float | None = None
    """The Unix time from which their work is lost, which is the end of the last step if steps can be seen."""
    still_s: float | None = None
    """How long they had shown no progress when the hang limit was reached."""
    has_stepped: bool = False
    """Whether they had completed a step in this generation."""
    has_old_state: bool = False
    """Whether they had begun with the state of an earlier start, or may have."""
    follows_save: bool = False
    """Whether the script restarts from its own saves, and had saved since its last step."""
    is_at_end: bool = False
    """Whether the script had come to its end on all ranks."""
