"""Helpers that the checkers share: record filters, limits, and violations with evidence."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

import msgspec
from msgspec import Struct

from chaos.records import Record, ScriptRan, Violation

History = Sequence[Record]

MAX_EVIDENCE = 6
MAX_LINE_CHARACTERS = 2000
MAX_VIOLATIONS = 25
"""The maximum number of violations listed per checker. The rest are only counted."""

_R = TypeVar("_R", bound=Struct)


class Limits(Struct, frozen=True, kw_only=True):
    """The limits that the checkers enforce. Times and counts scale with the machine and the run's duration."""

    machine_factor: float = 1.0
    """How many times slower than a machine with a core per node this one may be."""
    leader_s: float = 2.0
    progress_s: float = 10.0
    import_s: float = 20.0
    """The extra time allowed for a script that imports torch at every start."""
    rss_bytes: int = 400 * 1024**2
    """The maximum resident memory of one agent."""
    rss_growth_bytes_per_hour: float = 64 * 1024**2
    files: int = 1024
    files_growth: int = 48
    """The maximum growth in open files between the warm-up and the end of the run."""
    warm_up_s: float = 60.0
    operations_per_s: float = 1.0
    """The minimum rate of successful operations for a run to be conclusive."""
    faults_per_minute: float = 2.0


def of(history: History, kind: type[_R]) -> list[_R]:
    """Return all records of one type, in order."""
    return [record for record in history if isinstance(record, kind)]


def starts_by_job(history: History) -> dict[str, list[ScriptRan]]:
    """Return the starts of each script job, sorted by generation and rank."""
    starts: dict[str, list[ScriptRan]] = {}
    for start in sorted(of(history, ScriptRan), key=lambda start: (start.generation, start.rank)):
        starts.setdefault(start.job_id, []).append(start)
    return starts


def line(record: Struct) -> str:
    """Serialize a record as in the history file, truncated to ``MAX_LINE_CHARACTERS``."""
    text = msgspec.json.encode(record).decode()
    return text if len(text) <= MAX_LINE_CHARACTERS else text[:MAX_LINE_CHARACTERS] + "…"


def violation(
    checker: str,
    what: str,
    evidence: Iterable[Struct] = (),
    *,
    at_s: float | None = None,
    job_id: str | None = None,
) -> Violation:
    """Create a violation with records as evidence. ``at_s`` defaults to the time of the last record."""
    records = list(evidence)
    if at_s is None and records:
        at_s = getattr(records[-1], "at_s", None)
    return Violation(
        checker=checker,
        what=what,
        at_s=at_s,
        job_id=job_id,
        evidence=tuple(line(record) for record in records[:MAX_EVIDENCE]),
    )
