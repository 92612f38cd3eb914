"""Aliases of the ``/api/jobs`` routes under ``/jobs``, for clients of an older coordinator."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

from distroml.common.decoders import convert
from distroml.errors import InvalidRequest, InvalidSpec
from distroml.http.handling.table import Call, Route
from distroml.http.routes import housekeeping, job_records, jobs, logs, summaries
from distroml.http.server import limits
from distroml.http.server.limits import Query
from distroml.spec import MAX_WORKERS, JobSpec
from distroml.spec.messages import plain_document

WorldSize = Annotated[int, Meta(ge=1, le=MAX_WORKERS, description="the same as resources.workers")]


class LegacyJobSpec(JobSpec, frozen=True, gc=False, kw_only=True):
    """A job specification that may give its number of workers as world_size."""

    world_size: WorldSize = 1


async def submit(call: Call, query: Query) -> web.StreamResponse:
    """Submit a job, accepting ``world_size`` as an alias of ``resources.workers``.

    A body with only ``world_size`` trains the default model.
    """
    body = await limits.read_body(call.request, call.settings)
    if not body.strip():
        raise InvalidRequest('The body is empty; send {"world_size": 4}, or a job specification.')
    document = plain_document(body)
    if isinstance(document, dict) and "world_size" in document:
        document = _with_workers(document)
        body = msgspec.json.encode(document)
    return await jobs.submit_spec(call, body, document)


def _with_workers(document: dict[str, Any]) -> dict[str, Any]:
    spec = dict(document)
    world_size = spec.pop("world_size")
    try:
        workers = convert(world_size, WorldSize, strict=False)
    except msgspec.ValidationError:
        raise InvalidSpec(
            f"world_size must be an integer from 1 to {MAX_WORKERS}, not {world_size!r:.100}.",
            field="world_size",
        ) from None
    # Legacy clients do not know about slots, and a built-in model has bitwise identical results on fewer workers.
    is_built_in = not (spec.get("script") or spec.get("entrypoint"))
    resources = spec.get("resources", {"min_workers": 1} if is_built_in else {})
    if not isinstance(resources, dict):
        return spec  # refused like any other field of the wrong type
    if resources.get("workers", workers) != workers:
        raise InvalidSpec(
            f"world_size ({workers}) and resources.workers ({resources['workers']!r:.100}) differ; give one of them.",
            field="world_size",
        )
    return spec | {"resources": resources | {"workers": workers}}


def _copy(name: str, **changes: Any) -> Route:
    modules = (jobs, job_records, logs, summaries, housekeeping)
    route: Route = next(
        candidate for module in modules for candidate in module.ROUTES if candidate.name == name
    )
    path = route.path.removeprefix("/api")
    return replace(
        route, path=path, name=f"legacy{name[0].upper()}{name[1:]}", tag="legacy", **changes
    )


ROUTES = (
    _copy("submitJob", handler=submit, body=LegacyJobSpec),
    _copy("listJobs"),
    _copy("listSummaries"),
    _copy("purgeJobs"),
    _copy("getJob"),
    _copy("getSummary"),
    _copy("getLogs"),
    _copy("streamLogs"),
    _copy("stopJob"),
    _copy("deleteJob"),
)
