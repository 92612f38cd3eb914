"""Routes for runs archived in PostgreSQL, including those whose jobs were deleted from the cluster."""

from __future__ import annotations

from typing import Annotated, Any

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.errors import Conflict, InvalidRequest, NotFound, PermissionDenied
from distroml.http.handling.job_pages import NamePattern, ProjectName
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import propose_or_raise
from distroml.http.routes.checkpoints import checkpoints_response
from distroml.http.routes.job_records import MetricsQuery, MetricsView, metrics_response
from distroml.http.server import limits
from distroml.http.server.limits import Query
from distroml.http.services import Archive, LatestMetrics, ReadSeries, Series
from distroml.http.views.checkpoints import CheckpointList
from distroml.http.views.incidents import IncidentList, incident_list
from distroml.http.views.jobs import JobView, Timestamp, job_view, timestamp_or_none
from distroml.model.accounts import ALL_PROJECTS, Role
from distroml.model.commands.cluster import EraseRun
from distroml.runtime.history.newest import Newest
from distroml.runtime.history.queries import MAX_NAMES
from distroml.runtime.integrations.postgres.found import ArchivedRun, Search


class ArchiveQuery(Query, frozen=True, kw_only=True):
    """Parameters of a list of archived runs."""

    project: ProjectName | None = None
    name: NamePattern | None = None
    forgotten: (
        Annotated[
            bool, Meta(description="filter by whether the run's job was deleted from the cluster")
        ]
        | None
    ) = None
    limit: Annotated[int, Meta(ge=1, le=200, description="runs per page")] = 100
    cursor: Annotated[int, Meta(ge=0, le=2**53, description="next_cursor of the previous page")] | (
        None
    ) = None


class ArchivedRunView(JobView, frozen=True, kw_only=True):
    """The last archived state of a job. In lists, ``metrics`` holds only the metrics of its result."""

    forgotten_at: Timestamp | None


class ArchivedRunList(Struct, frozen=True):
    """A page of runs, newest first."""

    runs: list[ArchivedRunView]
    next_cursor: Annotated[
        int | None, Meta(description="cursor of the next page; null on the last")
    ]


async def list_runs(call: Call, query: ArchiveQuery) -> web.StreamResponse:
    """List archived runs, newest first, including those whose jobs were deleted from the cluster.

    Responds with 404 if the node was started without ``--database-url``.
    """
    search = Search(
        projects=_projects(call, Role.READ),
        project=query.project,
        name=query.name,
        forgotten=query.forgotten,
        submitted_before=query.cursor,
        limit=query.limit + 1,
    )
    runs = await _archive(call).runs(search)
    page = runs[: query.limit]
    cursor = page[-1].job.submit_index if len(runs) > len(page) else None
    return json_response(ArchivedRunList([_view(run, {}) for run in page], cursor))


async def get_run(call: Call, query: Query) -> web.StreamResponse:
    """Return an archived run with the latest value of each metric."""
    run = await _run_of(call)
    return json_response(_view(run, await _archive(call).latest_metrics(run, MAX_NAMES)))


async def get_metrics(call: Call, query: MetricsQuery) -> web.StreamResponse:
    """Return the metric series of an archived run.

    The archive lags behind the cluster, so only the default ``consistency`` is accepted.
    """
    if query.consistency != "local":
        raise InvalidRequest(
            "The archive lags behind the log; leave consistency out.", field="consistency"
        )
    archive, run = _archive(call), await _run_of(call)
    latest = list((await archive.latest_metrics(run, MAX_NAMES + 1)).items())
    known = LatestMetrics(values=dict(latest[:MAX_NAMES]), complete=len(latest) <= MAX_NAMES)

    return await metrics_response(run.job, query, known, {None: _series_of(archive, run)})


async def get_incidents(call: Call, query: Query) -> web.StreamResponse:
    """List the failures and recoveries of an archived run, oldest first."""
    return json_response(incident_list((await _run_of(call)).job))


async def get_checkpoints(call: Call, query: Query) -> web.StreamResponse:
    """List the checkpoints that a run had when it was last archived."""
    run = await _run_of(call)
    return await checkpoints_response(run.job, _series_of(_archive(call), run))


async def erase_run(call: Call, query: Query) -> web.StreamResponse:
    """Permanently erase a run from the archive.

    Its job must already be deleted from the cluster. The request is recorded in the audit trail before anything is
    erased.
    """
    await limits.require_empty_body(call.request, call.settings)
    job = (await _run_of(call)).job
    await call.services.read_barrier(call.settings.write_timeout_s)
    runs = await _named(call, Role.ADMIN)
    if not runs:
        raise PermissionDenied(
            f"This needs the role 'admin' in project '{job.project}'; ask its administrator."
        )
    if call.scope.job(job.job_id):
        raise Conflict(f"The cluster still has job '{job.job_id}'; 'distroml rm' removes it.")
    if not call.services.state().may_act_outside:
        raise Conflict(
            "This cluster was restored, and changes nothing in the archive until an admin runs 'distroml restore confirm'."
        )
    for run in runs:
        project = call.services.state().project(run.job.project)
        name = project.name if project and project.uid == run.project_uid else ""
        await propose_or_raise(call, EraseRun(job_id=run.job.job_id, project=name))
        await _archive(call).erase(run)
    return web.Response(status=204)


def _archive(call: Call) -> Archive:
    if call.services.archive is None:
        raise NotFound("There is no archive: this node was started without --database-url.")
    return call.services.archive


def _projects(call: Call, role: Role) -> dict[str, str] | None:
    """Map each project where the caller has ``role`` to its uid. None means all projects, even removed ones."""
    caller = call.caller
    if caller.may(role, ALL_PROJECTS):
        return None
    projects = map(call.services.state().project, caller.roles)
    return {
        project.name: project.uid
        for project in projects
        if project and caller.may(role, project.name)
    }


async def _named(call: Call, role: Role) -> list[ArchivedRun]:
    """Return the archived run named in the path, and any imports of its checkpoints, which share its ids."""
    search = Search(projects=_projects(call, role), reference=call.request.match_info["run_id"])
    return await _archive(call).runs(search)


async def _run_of(call: Call) -> ArchivedRun:
    if runs := await _named(call, Role.READ):
        return min(runs, key=lambda run: run.job.imported)
    raise NotFound(
        f"The archive has no run {call.request.match_info['run_id'][:100]!r}; see 'distroml archive ls'.",
        field="run_id",
    )


def _series_of(archive: Archive, run: ArchivedRun) -> ReadSeries:
    async def read(name: str, from_step: int, to_step: int | None, most: int) -> Series:
        return Series(**asdict(await archive.metric_series(run, name, from_step, to_step, most)))

    return read


def _view(run: ArchivedRun, metrics: dict[str, float]) -> ArchivedRunView:
    view = job_view(run.job, {}, Newest(step=run.step, values=metrics), run.job.changed_at)
    step = view.step if run.job.terminal else max(view.step, run.step)
    fields: dict[str, Any] = asdict(view) | {"step": step, "workers": [], "eta_s": None}
    return ArchivedRunView(**fields, forgotten_at=timestamp_or_none(run.forgotten_at))


def _read(path: str, name: str, summary: str, body: type, **options: Any) -> Route:
    return Route(
        method="GET",
        path=f"/api/archive/runs{path}",
        name=name,
        summary=summary,
        tag="archive",
        access=Access.READ,
        responses=(ResponseSpec(200, summary, body),),
        errors=(NotFound,),
        **options,
    )


ROUTES = (
    _read(
        "",
        "listArchivedRuns",
        "List archived runs, newest first",
        ArchivedRunList,
        handler=list_runs,
        query=ArchiveQuery,
    ),
    _read("/{run_id}", "getArchivedRun", "Get an archived run", ArchivedRunView, handler=get_run),
    _read(
        "/{run_id}/metrics",
        "getArchivedMetrics",
        "Get the metrics of an archived run",
        MetricsView,
        handler=get_metrics,
        query=MetricsQuery,
    ),
    _read(
        "/{run_id}/incidents",
        "getArchivedIncidents",
        "List the failures and recoveries of an archived run",
        IncidentList,
        handler=get_incidents,
    ),
    _read(
        "/{run_id}/checkpoints",
        "getArchivedCheckpoints",
        "List the last known checkpoints of an archived run",
        CheckpointList,
        handler=get_checkpoints,
    ),
    Route(
        method="DELETE",
        path="/api/archive/runs/{run_id}",
        name="eraseArchivedRun",
        summary="Permanently erase the run of a deleted job from the database",
        tag="archive",
        access=Access.ADMIN,
        handler=erase_run,
        proposes=True,
        responses=(ResponseSpec(204, "The run is erased"),),
    ),
)
