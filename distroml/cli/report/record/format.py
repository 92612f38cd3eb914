"""The format of a record: the API's answers about one job, and what its launchers add. It does no I/O.

Later releases must read all of this. See "Changing what is stored" in CONTRIBUTING.md.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct

FORMAT: Final = 1


class Answer(Struct, frozen=True, omit_defaults=True):
    """The API's answer to one request."""

    status: int
    json: Any = None


class Ending(Struct, frozen=True, kw_only=True):
    """How a launcher has ended."""

    reason: str = ""
    """Why it left before the job had finished, as a clause such as "received SIGTERM". Empty if the job had."""


class Launcher(Struct, frozen=True, kw_only=True):
    """One host's ``distroml-run``. Times are Unix times."""

    host: str
    started_at: float
    heard_at: float
    """When it last wrote its record."""
    ending: Ending | None = None
    """None while it runs, and if it was killed."""
    said: list[tuple[float, list[str]]] = []
    """Its newest messages on the terminal, oldest first, each with its time."""


class Record(Struct, frozen=True, kw_only=True):
    """What is known of one job."""

    job_id: str
    """Empty if the run ended before it had a job. Then there are no ``responses``."""
    recorded_at: str
    """When the job's own answer was fetched, in RFC 3339."""
    responses: dict[str, Answer] = {}
    """The answers by path and query. Any of them may be missing."""
    launchers: list[Launcher] = []
    """One in a file, one for each host in a report, and none for a job of a cluster."""
    remark: str = ""
    """Set for a report, unless the job had finished: sentences that say how the run ended, or that it goes on."""
