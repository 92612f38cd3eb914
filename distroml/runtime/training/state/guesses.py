"""Logs what the runtime has inferred about an adapter, and warns about what it could not infer.

Each worker logs a subject once. Only a job that sets ``strict`` fails for what cannot be inferred.
"""

from __future__ import annotations

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side.console import say

_is_strict = False
_decided: set[str] = set()
_warned: set[str] = set()


def begin_job(*, is_strict: bool) -> None:
    """Set whether the job treats inference warnings as errors, and reset the record of logged messages."""
    global _is_strict
    _is_strict = is_strict
    _decided.clear()
    _warned.clear()


def is_strict() -> bool:
    """Return whether the job has asked for errors in place of warnings."""
    return _is_strict


def decided(subject: str, text: str) -> None:
    """Log ``text``, which describes something that the runtime inferred, once per ``subject``."""
    if subject not in _decided:
        _decided.add(subject)
        say(f"distroml: {text}")


def unsure(subject: str, problem: str, fallback: str, advice: str) -> None:
    """Warn, once per ``subject``, that the runtime could not infer something about the user's code.

    Args:
        problem: a sentence that describes what is uncertain.
        fallback: a sentence that describes what the runtime does instead.
        advice: a sentence that describes the fix, such as a declaration to paste.

    Raises:
        DistroMLError: the job is strict.
    """
    if _is_strict:
        raise DistroMLError(f"{problem} The job fails because it sets strict. {advice}")
    if subject not in _warned:
        _warned.add(subject)
        say(f"distroml: warning: {problem} {fallback} {advice}")
