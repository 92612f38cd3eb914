"""The route that shows how a dataset's files are assigned to hosts, in the cluster or in one job."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Final

from aiohttp import web
from msgspec import Meta

from distroml.errors import Conflict, NotFound
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.routes.datasets import DATASET_PARAMETERS, READ_ERRORS, DatasetQuery, version_of
from distroml.http.views import dataset_placement as views
from distroml.model import Generation, Job
from distroml.model.accounts import Role
from distroml.model.datasets.dataset import PinnedDataset

if TYPE_CHECKING:
    from distroml.runtime.datasets.registry.holdings import Holding

MAX_FILES_PER_PAGE: Final = 1000


class PlacementQuery(DatasetQuery, frozen=True, kw_only=True):
    """Parameters of the placement of a dataset."""

    job: (
        Annotated[
            str, Meta(max_length=128, description="show the files that this job's ranks read")
        ]
        | None
    ) = None
    host: Annotated[str, Meta(max_length=255, description="list this node's files")] | None = None
    at: Annotated[int, Meta(ge=0, le=2**31, description="number of the host's files to skip")] = 0
    n: Annotated[int, Meta(ge=1, le=MAX_FILES_PER_PAGE, description="files per page")] = 100


async def get_placement(call: Call, query: PlacementQuery) -> web.StreamResponse:
    """Return how the files of a dataset are assigned to hosts.

    With ``job``, the response shows what that job's ranks read. With ``host``, it includes a page of that host's files.
    The placement is computed from the replicated state and the dataset's index, so every node gives the same response.
    """
    job, generation = (None, None) if query.job is None else _ranks_of(call, query.job)
    pinned = None if job is None else _pinned(call, job, query.project)
    version = await version_of(call) if pinned is None else pinned.dataset
    index = await call.services.datasets.index(version)
    # Imported late, because a node without slots must start even if numpy is not installed.
    from distroml.runtime.datasets.registry.holdings import placed, read_by

    nodes = _nodes_of_shards(job, generation) if job and generation else ()
    if pinned is None:
        state = call.services.state()
        holdings = await asyncio.to_thread(placed, index, state.roster.updated_for(state.nodes))
    else:
        holdings = await asyncio.to_thread(read_by, index, pinned.lanes, nodes)
    files, next_at = _page(holdings, index.names, query)
    return json_response(
        views.DatasetPlacement(
            dataset=version.reference,
            job_id=query.job,
            generation=generation.number if generation else None,
            total_files=len(index.names),
            hosts=views.host_shares(holdings, nodes),
            host=query.host,
            files=files,
            next_at=next_at,
        )
    )


def _ranks_of(call: Call, job_id: str) -> tuple[Job, Generation]:
    """Return a job and its current or most recent generation, or raise Conflict if it has not started."""
    job = call.scope.job(job_id)
    if job is None:
        raise NotFound(f"There is no job '{job_id}'.", field="job")
    if job.training_generation is None:
        raise Conflict(f"Job '{job_id}' has had no workers yet; ask again once it has started.")
    return job, job.training_generation


def _pinned(call: Call, job: Job, project: str | None) -> PinnedDataset:
    """Return the job's pinned version of the dataset named in the path, or raise NotFound."""
    name = call.request.match_info["name"]
    project = project_of(call, Role.READ, project or job.project)
    for pinned in job.datasets:
        version = pinned.dataset
        if version.project == project and name in (version.name, version.reference):
            return pinned
    names = ", ".join(pin.dataset.reference for pin in job.datasets) or "no registered dataset"
    raise NotFound(
        f"Job '{job.job_id}' of project '{job.project}' does not train on this dataset: its specification names {names}.",
        field="job",
    )


def _nodes_of_shards(job: Job, generation: Generation) -> tuple[str, ...]:
    """Return the node that owns each logical shard. A script has one shard per current rank."""
    members = generation.members
    count = job.spec.resources.workers if job.spec.script is None else len(members)
    return tuple(members[rank].node for rank in generation.owners_of(count))


def _page(
    holdings: Mapping[str, Holding], names: list[str], query: PlacementQuery
) -> tuple[list[views.PlacedFile], int | None]:
    if query.host is None:
        return [], None
    if query.host not in holdings:
        reason = "has no rank of this job" if query.job else "is no live node with slots"
        raise NotFound(
            f"'{query.host}' {reason}; leave out 'host' to list the hosts.", field="host"
        )
    holding, end = holdings[query.host], query.at + query.n
    files = views.placed_files(holding, names, slice(query.at, end))
    return files, end if end < len(holding.files) else None


ROUTES = (
    Route(
        method="GET",
        path="/api/datasets/{name}/placement",
        name="getDatasetPlacement",
        summary="Get the placement of a dataset's files on hosts",
        tag="datasets",
        access=Access.READ,
        handler=get_placement,
        parameters=DATASET_PARAMETERS,
        query=PlacementQuery,
        responses=(ResponseSpec(200, "The hosts, and a page of files", views.DatasetPlacement),),
        errors=(*READ_ERRORS, Conflict),
    ),
)
