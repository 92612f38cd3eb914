"""Chooses the verdict on a rank that has ended."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.model import FailureKind, Incident
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.runtime.inspection.verdicts.ends import crashes, errors, exhaustion, hardware, kills
from distroml.runtime.inspection.verdicts.ends.end import end_of
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict, VerdictKind

_KINDS: Final = (FailureKind.EXIT, FailureKind.ERROR, FailureKind.GPU)
_DECISIONS: Final = (
    *(
        CauseCode.IN_PLACE_FAILED,
        CauseCode.STATE_UNUSABLE,
        CauseCode.STATE_REFUSED,
        CauseCode.GROWS,
    ),
    *(CauseCode.HOST_LEAVES, CauseCode.NO_SAVE_YET, CauseCode.STORE_OUTDATED),
)
"""The causes for which DistroML itself ends a script. Their errors say all that there is to say."""
_AT_EXIT: Final = (
    "The script's own lines have all run. Look for a library whose threads or destructors outlive the script, "
    "and close it before the end, as destroy_process_group does for torch."
)
_EXPLAINERS: Final = (
    errors.early_exit,
    hardware.device,
    exhaustion.full_disk,
    hardware.link,
    exhaustion.refused_memory,
    crashes.crash,
    kills.kill,
    errors.exception,
    errors.exit_code,
)
"""The functions that may have a verdict on an end, the most specific first."""


def explain(incident: Incident, setting: Setting) -> Verdict | None:
    """Return the verdict on an incident in which a rank's process ended, or None for any other."""
    cause = incident.cause
    if cause.kind not in _KINDS or cause.code in _DECISIONS:
        return None
    if cause.rank is None:  # no process has ended, but all have lost their connections
        is_link = cause.clues is not None and cause.clues.is_echo
        return hardware.link(end_of(cause, 0, setting)) if is_link else None
    end = end_of(cause, cause.rank, setting)
    verdict = next(filter(None, (explainer(end) for explainer in _EXPLAINERS)), None)
    if verdict is None or not end.ending.is_at_exit:
        return verdict
    advice = _AT_EXIT if verdict.kind is VerdictKind.CRASH else verdict.advice
    summary = f"{verdict.summary}; it had reached the end of the script, and was exiting"
    return replace(verdict, summary=summary, advice=advice)
