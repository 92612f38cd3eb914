"""The types that declare routes, and helpers for their handlers.

``app`` serves the list of ``Route`` records and ``openapi`` documents the same list, so no served path can be missing
from the document.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from typing import Any

import msgspec
from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, NotFound, PermissionDenied
from distroml.http.auth.scope import ScopedServices
from distroml.http.handling.job_bodies import JobBodies
from distroml.http.metrics.telemetry import Telemetry
from distroml.http.server import limits
from distroml.http.server.closing import Closing, LongLivedRequests
from distroml.http.server.limits import JSON_TYPE, HttpSettings, Query
from distroml.http.server.throttling import Gate, Share
from distroml.http.services import Services
from distroml.http.streams.changes import JobChanges
from distroml.model import Job
from distroml.model.accounts import Caller, Role
from distroml.runtime.history.newest import Newest
from distroml.spec.names import DEFAULT_PROJECT

_NOTHING_YET = Newest()


class Access(StrEnum):
    """The access level that a route requires.

    A role must be held in the project of the path's job, or in the project that the path names. On other paths it must
    be held in at least one project, and the handler calls ``project_of`` to check the specific one.
    """

    PUBLIC = "public"
    AUTHENTICATED = "authenticated"
    """Valid credentials, with or without a role."""
    READ = "read"
    SUBMIT = "submit"
    ADMIN = "admin"
    CLUSTER_ADMIN = "cluster-admin"
    """The role admin in all projects."""


class Shared(Struct, frozen=True, kw_only=True):
    """The state shared by all requests of one HTTP server."""

    requests: Gate
    streams: Gate
    lasting: LongLivedRequests
    telemetry: Telemetry
    job_bodies: JobBodies
    job_changes: JobChanges
    openapi: bytes


class Call(Struct, frozen=True):
    """The context passed to a route handler: the request, its caller and the node's services."""

    request: web.Request
    scope: ScopedServices
    shared: Shared
    caller: Caller
    address: str
    """The client's address, resolved through trusted proxies."""

    @property
    def services(self) -> Services:
        """The node's services, restricted to the caller's projects."""
        return self.scope

    @property
    def streams(self) -> Share:
        """The caller's share of the node's limit on concurrent streams."""
        return Share(self.shared.streams, self.caller.subject)

    @property
    def closing(self) -> Closing:
        """A signal that is set when the node shuts down or the caller's credentials are no longer accepted."""
        return self.shared.lasting.closing(self.request, self.caller)

    @property
    def closing_without_expiry(self) -> Closing:
        """The ``closing`` signal, but ignoring the caller's expiry time.

        This is for responses that cannot be resumed, which may outlast an identity provider's short-lived token.
        """
        return self.shared.lasting.closing(self.request, replace(self.caller, expires_at=None))

    @property
    def settings(self) -> HttpSettings:
        return self.services.settings

    @property
    def job_id(self) -> str:
        """The job id in the request's path. Only its syntax is validated."""
        return limits.job_id_of(self.request)

    @property
    def now(self) -> float:
        """The current Unix time in seconds."""
        return time.time()


class ResponseSpec(Struct, frozen=True):
    """One documented response: a status and the Struct of its body."""

    status: int
    meaning: str
    body: Any = None
    content_type: str = limits.JSON_TYPE
    headers: tuple[str, ...] = ()


class Route(Struct, frozen=True, kw_only=True):
    """An API endpoint: its method and path, handler, access rules and OpenAPI description."""

    method: str
    path: str
    name: str
    """The OpenAPI operationId, which is also the route's label in ``/metrics``."""
    summary: str
    handler: Callable[[Call, Any], Awaitable[web.StreamResponse]]
    """The handler, called with the ``Call`` and the parsed query Struct."""
    responses: tuple[ResponseSpec, ...]
    tag: str
    access: Access
    parameters: dict[str, Any] = {}
    """The types of the path parameters, for OpenAPI. Unlisted parameters are strings."""
    query: type[Query] = Query
    body: Any = None
    """Struct of the JSON request body."""
    body_required: bool = True
    """Whether the body is required. If not, a missing body is treated as an empty object."""
    takes_bytes: bool = False
    """Whether the request body is a byte stream instead of JSON."""
    write: bool = False
    """Whether the route writes to the Raft log and accepts an Idempotency-Key."""
    proposes: bool = False
    """Whether the route writes to the Raft log but needs no key, because it is idempotent."""
    errors: tuple[type[DistroMLError], ...] = ()
    """The errors that the handler raises. ``refusals`` adds those of the surrounding layers."""
    gated: bool = True
    """Whether requests count against ``requests_max``. Probes and streams do not."""
    probe: bool = False
    """Whether this is a monitoring route, which is served even while a starting node catches up."""
    stale_ok: bool = False
    """Whether the route is needed in an outage. A partitioned node then accepts its last known tokens indefinitely."""
    rate_limited: bool = True
    """Whether rate limits apply. Probes and heartbeats are exempt, as a rejection would look like a failure."""
    reads_reports: bool = True
    """Whether a GET route may read the reports of all nodes, which a learner of a large run first has to fetch."""
    head: bool = True
    """Whether a GET route also serves HEAD."""


def json_response(body: Any, *, status: int = 200, **headers: str) -> web.Response:
    """Return a JSON response with any body that msgspec can encode. NaN and infinities become null."""
    response = web.Response(body=msgspec.json.encode(body), status=status, content_type=JSON_TYPE)
    for name, value in headers.items():
        response.headers[name.replace("_", "-")] = value
    return response


def job_of(call: Call) -> Job:
    """Return the job named in the request's path, even if it was evicted.

    Raises:
        NotFound: the caller can see no job with that id.
    """
    job_id = call.request.match_info["job_id"]
    job = call.scope.job(job_id) or call.services.state().known_job(job_id)
    if job is None:
        raise NotFound(f"There is no job '{call.job_id}'.", field="job_id")
    return job


def file_owner_of(call: Call) -> Job:
    """Return the record that lists the files of the path's job, even after its removal, or raise NotFound."""
    state = call.services.state()
    if (job := state.file_owner(call.job_id)) is not None:
        return job
    if (leftover := state.leftovers.get(call.job_id)) is not None and leftover.size_bytes:
        raise NotFound(
            f"Job '{call.job_id}' was removed by an earlier version, which kept no list of its files. An administrator "
            f"makes its checkpoints readable with 'distroml checkpoint import {leftover.store} --job {call.job_id}'.",
            field="job_id",
        )
    return job_of(call)


def project_of(call: Call, role: Role, named: str | None) -> str:
    """Return the project that a request applies to, checking that the caller has ``role`` in it.

    If none is named, this is the default project if the caller has the role there, and otherwise the only project in
    which the caller has it.

    Raises:
        NotFound: there is no such project, or the caller is no member of it.
        PermissionDenied: the caller is a member with a lower role.
    """
    caller, state = call.caller, call.services.state()
    if named is None and not caller.may(role, DEFAULT_PROJECT):
        candidates = [name for name in state.projects if caller.may(role, name)]
        if not candidates:
            raise PermissionDenied(
                f"This needs the role '{role}', which you have in no project; ask an administrator."
            )
        if len(candidates) > 1:
            raise NotFound(
                f"Name a project. You have the role '{role}' in: {', '.join(candidates)}.",
                field="project",
            )
        return candidates[0]
    name = named or DEFAULT_PROJECT
    check_project_role(caller, role, name, state)
    return name


def check_project_role(caller: Caller, role: Role, name: str, state: ClusterState) -> None:
    """Check that the caller has ``role`` in a project.

    Raises:
        NotFound: the project does not exist, or the caller is not a member.
        PermissionDenied: the caller is a member with a lower role.
    """
    if state.project(name) is None or not caller.may(Role.READ, name):
        raise NotFound(
            f"There is no project '{name[:100]}'; 'distroml project ls' lists yours.",
            field="project",
        )
    if not caller.may(role, name):
        raise PermissionDenied(
            f"This needs the role '{role}' in project '{name}'; ask its administrator."
        )


async def newest_of(call: Call, job: Job) -> Newest:
    """Return the latest metrics that a job's rank 0 reported. They are empty before the job starts."""
    if not job.started_at:
        return _NOTHING_YET
    return await call.services.history.newest(job.job_id)


async def newest_of_all(
    call: Call, jobs: Sequence[Job], *, one_of_many: bool = False
) -> list[Newest]:
    """Return the latest metrics of several jobs, in a single query if another node stores them.

    With ``one_of_many``, old jobs whose metrics are not cached get empty metrics instead of a disk read.
    """
    started = [job.job_id for job in jobs if job.started_at]
    results = iter(await call.services.history.newest_of_all(started, one_of_many=one_of_many))
    return [next(results) if job.started_at else _NOTHING_YET for job in jobs]
