"""The errors with which DistroML itself ends a script, and the one place that reads codes out of its own sentences.

A sentence without a code comes from the reports, logs and records of releases up to 0.5.0, from a cluster below
``Feature.CAUSE_CODES``, and from a script's own process, which may run any release. Older leaders compare these errors
too, so their wording stays.
"""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from distroml.model.jobs.evidence.causes import CauseCode, Moment, Refusal
from distroml.model.jobs.incidents import Cause, FailureKind

GIVEN_UP = "recovery in place is given up, and all ranks restart: "
"""The prefix of the error with which a script exits when in-place recovery is abandoned. The reason follows it."""
HOST_LEAVES = "its distroml-run has received a signal"
"""The error of a script whose host is about to leave the run."""
GROWS = "the run grows"
"""The beginning of the error of an incident that only restarts a script on more hosts."""
NO_SAVE_YET = "it was told to resume but has no save yet, so it starts again without --on-restart"
"""The error of a script that failed on a missing save after it got the ``on_restart`` arguments."""
REFUSES = "it does not continue from its kept state"
"""The error of a script that has been changed since its state was kept, or cannot use that. No restart follows it."""
MAKES_ROOM = "it ends with a snapshot, so that the run can grow"
"""The error of a script that its worker has asked to do so."""
STARTS_AGAIN = (
    "the script's setup runs once more, to tell your changes from values that differ in every start"
)
"""The error of a script that has ended at its loop, before it has loaded its kept state. It counts as no failure."""
HIDES_FILES = "the script's setup has failed, perhaps on the run's own files, and runs once more with those hidden"
"""The error of a restarted script that has failed before its loop, and may have a snapshot. It counts as no failure."""
SHOWS_FILES = (
    "the script's setup runs once more with the run's own files, since no snapshot can be used"
)
"""The error of a script from which those were hidden, and which may need its own saves. It counts as no failure."""
GOES_BACK = "its weights are spoiled, so it goes back to its snapshot and repeats the steps since"
"""The error of a script whose weights are no longer finite, or of which one replica has departed. It counts as no restart."""
GIVES_WAY = "The next start uses an older state or the script's own save."
"""The end of the error of a script that could not use its snapshot."""
STEPS_ASIDE = "its warm process cannot continue, and leaves its place to a new one: "
"""The prefix of the error of a warm process that has failed before its first checked step. The reason follows it."""
AGAIN = "again after a resume from a snapshot: "
"""The beginning of an error that the script had before, if the next start goes further back."""
STORE_OUTDATED = "its torch is too new for DistroML's store, so rank 0 hosts one after a restart"
"""The error of a script that has sent a query which its worker's store does not know."""
LEFT_EARLY = (
    "exited with code 0 while other ranks still needed it. All ranks must take part in init_process_group and in "
    "every collective: look for an exit or return that only some of them reach"
)
"""The error of a script whose peers failed because it had ended."""

_BEGINNINGS: Final = {
    GIVEN_UP: CauseCode.IN_PLACE_FAILED,
    STEPS_ASIDE: CauseCode.WARM_FAILED,
    STARTS_AGAIN: CauseCode.SETUP_REPEATED,
    HIDES_FILES: CauseCode.SETUP_REPEATED,
    SHOWS_FILES: CauseCode.SETUP_REPEATED,
    GOES_BACK: CauseCode.SPOILED,
    REFUSES: CauseCode.STATE_REFUSED,
    AGAIN: CauseCode.OWN_ERROR_AGAIN,
    NO_SAVE_YET: CauseCode.NO_SAVE_YET,
    STORE_OUTDATED: CauseCode.STORE_OUTDATED,
    HOST_LEAVES: CauseCode.HOST_LEAVES,
    GROWS: CauseCode.GROWS,
    MAKES_ROOM: CauseCode.GROWS,
    LEFT_EARLY: CauseCode.LEFT_EARLY,
}
PLANNED: Final = (
    CauseCode.WARM_FAILED,
    CauseCode.SETUP_REPEATED,
    CauseCode.SPOILED,
    CauseCode.GROWS,
)
"""The ends that DistroML gives a script in order to start it again, and for which the script is not at fault."""
_OF_HANGS: Final = {
    "a wait for other ranks has timed out": CauseCode.TIMEOUT,
    "has been stopped": CauseCode.SUSPENDED,
    "after its agent had started again": CauseCode.NOT_ADOPTED,
    "it was silent": CauseCode.UNRESPONSIVE,
    "it was not waiting": CauseCode.NOT_WAITING,
    "no rank completed a step": CauseCode.STANDSTILL,
}
_STILL: Final = re.compile(r"no rank completed a step for (\d+(?:\.\d+)?) s")
_REFUSALS: Final = {
    r"\(after \d+ of (\d+) restarts\)$": Refusal.USED_UP,
    r"^gave up after (\d+) restarts? without progress": Refusal.NO_PROGRESS,
    r"no retry can help()$": Refusal.HOPELESS,
}


def code_in(error: str) -> CauseCode | None:
    """Return the code of an error with which DistroML itself has ended a script, or None for any other."""
    code = next((code for words, code in _BEGINNINGS.items() if error.startswith(words)), None)
    return code or (CauseCode.STATE_UNUSABLE if GIVES_WAY in error else None)


def code_of(cause: Cause) -> CauseCode:
    """Return a cause's code, or else the one that its error shows."""
    error = cause.error or ""
    if cause.code is not None:
        return cause.code
    if cause.kind is FailureKind.HANG:
        return next((code for words, code in _OF_HANGS.items() if words in error), CauseCode.OTHER)
    if cause.kind is FailureKind.NODE_LOST and error.startswith("lost"):
        return CauseCode.HOST_LOST
    return code_in(error) or CauseCode.OTHER


def with_code(cause: Cause) -> Cause:
    """Return a cause that has a code, and the length of its standstill if it was one."""
    if cause.code is not None:
        return cause
    still = _STILL.search(cause.error or "")
    moment = Moment(still_s=float(still[1])) if still else None
    return replace(cause, code=code_of(cause), moment=moment)


def refusal_in(reason: str) -> tuple[Refusal, str] | None:
    """Return the refusal that a failed job's reason states, with its limit of restarts."""
    found = ((refusal, re.search(words, reason)) for words, refusal in _REFUSALS.items())
    return next(((refusal, match[1]) for refusal, match in found if match), None)
