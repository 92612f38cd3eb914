"""The route for reading the audit trail."""

from __future__ import annotations

from datetime import datetime
from operator import attrgetter
from typing import Annotated, Any, Literal

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.consensus.audit import OK, AuditRecord
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.server.limits import Read
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model.accounts import ALL_PROJECTS, Role

_Text = Annotated[str, Meta(min_length=1, max_length=200)]


class AuditQuery(Read, frozen=True, kw_only=True):
    """Query parameters that filter the audit trail. A record must match all that are given."""

    project: _Text | None = None
    who: Annotated[_Text, Meta(description="a caller's name, or the id of a token")] | None = None
    action: (
        Annotated[_Text, Meta(description="action name, such as submit-job or revoke-token")] | None
    ) = None
    target: Annotated[_Text, Meta(description="the id of a job or token, or a name")] | None = None
    outcome: Literal["ok", "refused"] | None = None
    since: (
        Annotated[datetime, Meta(tz=True, description="start of the time range, in RFC 3339")]
        | None
    ) = None
    limit: Annotated[int, Meta(ge=1, le=1000, description="records per page")] = 100
    cursor: (
        Annotated[
            str, Meta(pattern=r"^[0-9]{1,18}\Z", description="next_cursor of the previous page")
        ]
        | None
    ) = None

    def matches(self, record: AuditRecord) -> bool:
        """Return whether a record passes the filters and comes after the cursor."""
        return (
            (self.cursor is None or record.number < int(self.cursor))
            and self.project in (None, record.project)
            and self.who in (None, record.who, record.token_id)
            and self.action in (None, record.action)
            and (self.target is None or self.target in record.target.split())
            and (self.outcome is None or (self.outcome == OK) == (record.outcome == OK))
            and (self.since is None or record.at >= self.since.timestamp())
        )


class AuditRow(Struct, frozen=True, kw_only=True):
    """An audit trail record: a requested change and its outcome. Fields that do not apply are empty."""

    index: Annotated[int, Meta(description="index of the record's entry in the replicated log")]
    at: Timestamp
    who: str
    token_id: str
    address: str
    action: str
    project: str
    target: str
    outcome: Annotated[str, Meta(description="ok, or the type of problem, such as conflict")]


class AuditPage(Struct, frozen=True, kw_only=True):
    """A page of audit trail records, newest first."""

    records: list[AuditRow]
    next_cursor: str | None


async def list_records(call: Call, query: AuditQuery) -> web.StreamResponse:
    """List the audit trail, newest first: who requested each change, and with what outcome.

    A project admin sees that project's records, and a cluster admin sees all records.
    """
    state = call.services.state()
    matches = [
        record
        for scope, buckets in state.audit.scopes.items()
        if call.caller.may(Role.ADMIN, scope if state.project(scope) else ALL_PROJECTS)
        for records in buckets.values()
        for record in filter(query.matches, records)
    ]
    matches.sort(key=attrgetter("number"), reverse=True)
    page = matches[: query.limit]
    cursor = str(page[-1].number) if len(matches) > len(page) else None
    return json_response(AuditPage(records=[_row(record) for record in page], next_cursor=cursor))


def _row(record: AuditRecord) -> AuditRow:
    fields: dict[str, Any] = asdict(record) | {"at": timestamp(record.at)}
    del fields["number"]
    return AuditRow(**fields)


ROUTES = (
    Route(
        method="GET",
        path="/api/audit",
        name="listAuditRecords",
        summary="List the audit trail, newest first",
        tag="accounts",
        access=Access.ADMIN,
        handler=list_records,
        query=AuditQuery,
        responses=(ResponseSpec(200, "A page of records", AuditPage),),
    ),
)
