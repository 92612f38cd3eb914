"""Chooses the verdict on a rank that has ended."""

from __future__ import annotations

from typing import Final

from distroml.model import FailureKind, Incident
from distroml.model.reports import (
    GIVEN_UP,
    GIVES_WAY,
    GROWS,
    HOST_LEAVES,
    NO_SAVE_YET,
    REFUSES,
    STORE_OUTDATED,
)
from distroml.runtime.inspection.verdicts.ends import crashes, errors, exhaustion, hardware, kills
from distroml.runtime.inspection.verdicts.ends.end import end_of
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict

_KINDS: Final = (FailureKind.EXIT, FailureKind.ERROR, FailureKind.GPU)
_DECISIONS: Final = (GIVEN_UP, GIVES_WAY, GROWS, HOST_LEAVES, NO_SAVE_YET, REFUSES, STORE_OUTDATED)
"""The errors with which DistroML itself ends a script. They say all that there is to say."""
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
    if cause.kind not in _KINDS or any(text in (cause.error or "") for text in _DECISIONS):
        return None
    if cause.rank is None:  # no process has ended, but all have lost their connections
        is_link = cause.clues is not None and cause.clues.is_echo
        return hardware.link(end_of(cause, 0, setting)) if is_link else None
    end = end_of(cause, cause.rank, setting)
    return next(filter(None, (explainer(end) for explainer in _EXPLAINERS)), None)
