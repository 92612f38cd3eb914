"""The format of a record: the API's answers about one job, and what its launchers add. It does no I/O.

Later releases must read all of this. See "Changing what is stored" in tests/compat/README.md.
"""

from __future__ import annotations

import hashlib
import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Struct, field

from distroml.cli.report.page.requests import job_request
from distroml.common.decoders import convert, decode_json
from distroml.errors import UNDECODABLE, InvalidRequest, StoreError

if TYPE_CHECKING:
    from distroml.client.types import IncidentView, JobView, TimelineView

FORMAT: Final = 1
MARK: Final = "distroml_record"
"""The first member of a record, whose value is its format."""
_NAME: Final = re.compile(r"distroml-(\d{8}T\d{9}Z)-([0-9a-f]{8})-([0-9a-f]{8})\.json")


class Answer(Struct, frozen=True, omit_defaults=True):
    """The API's answer to one request."""

    status: int
    json: Any = None


class Ending(Struct, frozen=True, kw_only=True):
    """How a launcher has ended."""

    at: float = 0.0
    """When it began to shut its ranks down."""
    outcome: str = ""
    """What became of a run whose job had not finished, such as ``was ended by SIGTERM``."""
    reason: str = ""
    """The error with which the launcher has left, if any."""


class Launcher(Struct, frozen=True, kw_only=True):
    """One host's ``distroml-run``. Times are Unix times."""

    host: str
    started_at: float
    heard_at: float
    """When it last wrote its record."""
    due_at: float = 0.0
    """The time by which it writes again, as long as it runs."""
    process: str = ""
    """What ``liveness.identity`` has returned for it."""
    script: str = ""
    """The script as the command line names it, without arguments."""
    ending: Ending | None = None
    """None while it runs, and if it was killed."""
    said: list[tuple[float, list[str]]] = []
    """Its newest messages on the terminal, oldest first, each with its time."""


class StateUse(Struct, frozen=True, kw_only=True):
    """A run's place among those that have used a state directory."""

    directory: str
    """The ``tag_of`` the directory's path or URL."""
    number: int
    from_step: int | None
    """The step of the state that it has continued, or None if it began afresh."""


class Record(Struct, frozen=True, kw_only=True):
    """What is known of one job."""

    format: int = field(default=FORMAT, name=MARK)
    job_id: str
    """Empty if the run ended before it had a job. Then there are no ``responses``."""
    recorded_at: str
    """When the record was written, in RFC 3339."""
    launchers: list[Launcher] = []
    """One in a file, one for each host in a report, and none for a job of a cluster."""
    state: StateUse | None = None
    keepers: list[str] | None = None
    """Set only in a short record: the hosts that write the whole one, as far as they are known."""
    remark: str = ""
    """Set only for a report: sentences on how the run ended or that it goes on, where the job does not tell."""
    responses: dict[str, Answer] = {}
    """The answers by path and query. Any of them may be missing."""

    @property
    def job(self) -> JobView | None:
        job: JobView | None = self._body("")
        return job

    @property
    def incidents(self) -> list[IncidentView]:
        return list(body["incidents"]) if (body := self._body("/incidents")) else []

    @property
    def timeline(self) -> TimelineView | None:
        timeline: TimelineView | None = self._body("/timeline")
        return timeline

    def _body(self, part: str) -> Any:
        answer = self.responses.get(job_request(self.job_id) + part)
        return answer.json if answer is not None and answer.status == 200 else None


class Name(NamedTuple):
    """The name of a record's file. Names sort by the start of their launchers."""

    started: str
    run: str
    """A tag that all hosts of the run have in common."""
    launcher: str

    def __str__(self) -> str:
        return f"distroml-{self.started}-{self.run}-{self.launcher}.json"


class _Version(Struct):
    format: int | None = field(default=None, name=MARK)


class _Job(Struct):
    """The members without which no report can be made."""

    name: str
    status: str
    step: int
    generation: int
    incidents: int
    created_at: datetime
    finished_at: datetime | None


class _Incident(Struct):
    number: int
    reason: str
    cause: dict[str, Any]
    observed_at: datetime


def new_name(started_at: float, run_key: str, launcher: str) -> Name:
    started = datetime.fromtimestamp(started_at, UTC).strftime("%Y%m%dT%H%M%S%f")[:-3]
    return Name(f"{started}Z", tag_of(run_key), launcher)


def name_in(file_name: str) -> Name | None:
    """Parse the name of a file, or return None if it is not that of a record."""
    return Name(*match.groups()) if (match := _NAME.fullmatch(file_name)) else None


def tag_of(text: str) -> str:
    """Return a short digest, which tells texts apart without revealing them."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:8]


def timestamp(at: float) -> str:
    """Format a Unix time as the API does."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def decode(data: bytes, where: str) -> Record:
    """Parse the file ``where``.

    Raises:
        InvalidRequest: it is no record.
        StoreError: it is damaged, or of a newer format.
    """
    try:
        found = decode_json(data, type=_Version).format
        if found is not None and found > FORMAT:
            raise StoreError(
                f"The record {where} has format {found}, and this version of DistroML reads up to {FORMAT}. "
                "Upgrade DistroML to read it."
            )
        if found is not None:
            record = decode_json(data, type=Record)
            convert(record.job, _Job | None)
            convert(record.incidents, list[_Incident])
            return record
    except (*UNDECODABLE, LookupError, TypeError) as error:
        if MARK.encode() in data[:64] or name_in(re.split(r"[/\\]", where)[-1]):
            raise StoreError(
                f"The record {where} is damaged ({error}). "
                "If it is a copy, copy it again; else use the record of another host of the run."
            ) from None
    raise InvalidRequest(
        f"{where} is not the record of a run. Name a record, a --log-dir or --state-dir of distroml-run, or a job."
    )
