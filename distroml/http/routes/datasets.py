"""Routes that list, show and remove registered datasets. ``dataset_tasks`` creates them."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Annotated, Final

from aiohttp import web
from msgspec import Meta

from distroml.errors import FilesAway, FilesLost, NotBuilt, NotFound, Unavailable
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import propose_or_raise, replay_headers, write_fields
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views import datasets as views
from distroml.model.accounts import Role
from distroml.model.commands.datasets import RemoveDataset
from distroml.model.datasets.dataset import DatasetVersion, resolve
from distroml.spec.names import MAX_REFERENCE_CHARACTERS

CATCH_UP_S: Final = 1.0
"""How long a read of an unknown dataset waits for this node to catch up with the log."""
INDEX_TYPE: Final = "application/octet-stream"

_Reference = Annotated[
    str,
    Meta(
        max_length=MAX_REFERENCE_CHARACTERS,
        description="a version, such as wiki@3, or a name alone for its newest version",
    ),
]
_Project = Annotated[
    str,
    Meta(
        max_length=63,
        description="project name; defaults to 'default' if you have the required role there, else to the only project where you have it",
    ),
]
DATASET_PARAMETERS: Final = {"name": _Reference}
READ_ERRORS: Final = (NotFound, FilesAway, FilesLost, NotBuilt)
"""The errors of a route that looks up a dataset version and reads its index."""


class DatasetQuery(Read, frozen=True, kw_only=True):
    """Query parameters for reading one dataset."""

    project: _Project | None = None


class ListQuery(Read, frozen=True, kw_only=True):
    """Parameters of the list of datasets."""

    project: (
        Annotated[
            str, Meta(max_length=63, description="only this project; default: all your projects")
        ]
        | None
    ) = None
    name: Annotated[str, Meta(max_length=63, description="only datasets with this name")] | None = (
        None
    )


class WriteQuery(Query, frozen=True, kw_only=True):
    """Parameters of a write that names a dataset in its path."""

    project: _Project | None = None


class RemoveQuery(WriteQuery, frozen=True, kw_only=True):
    """Query parameters for removing a dataset."""

    all: Annotated[bool, Meta(description="remove all versions if the name has no version")] = False


async def version_of(call: Call) -> DatasetVersion:
    """Resolve the path's ``{name}`` to a dataset version, catching up with the log if it is unknown.

    Raises:
        NotFound: there is no such version or project for this caller.
    """
    with contextlib.suppress(NotFound):
        return named_version(call, Role.READ)
    with contextlib.suppress(Unavailable):  # fall back to the local state
        await call.services.read_barrier(CATCH_UP_S)
    return named_version(call, Role.READ)


def named_version(call: Call, role: Role) -> DatasetVersion:
    """Resolve the path's ``{name}`` to a dataset version from local state, requiring ``role`` in its project."""
    project = project_of(call, role, call.request.query.get("project"))
    return resolve(call.services.state().datasets, project, call.request.match_info["name"])


async def list_datasets(call: Call, query: ListQuery) -> web.StreamResponse:
    """List the dataset versions and dataset tasks in the caller's projects."""
    state = call.services.state()
    if query.project is not None:
        project_of(call, Role.READ, query.project)
    datasets: list[views.DatasetView] = []
    for project in sorted(name for name in state.datasets if query.project in (None, name)):
        await asyncio.sleep(0)  # a project may have thousands of versions
        for name, versions in sorted(state.datasets[project].versions.items()):
            if query.name in (None, name):
                datasets += map(views.dataset_view, versions)
    tasks = [
        views.task_view(task)
        for task in sorted(state.dataset_tasks.values(), key=lambda task: -task.created_at)
        if query.project in (None, task.project) and query.name in (None, task.order.name)
    ]
    return json_response(views.DatasetList(datasets=datasets, tasks=tasks))


async def get_dataset(call: Call, query: DatasetQuery) -> web.StreamResponse:
    """Return a dataset version, with its fields and the data that was skipped during indexing."""
    version = await version_of(call)
    index = await call.services.datasets.index(version)
    return json_response(views.dataset_details(version, index.summary))


async def get_index(call: Call, query: DatasetQuery) -> web.StreamResponse:
    """Download the index of a dataset version, so that a program outside the cluster can read its files."""
    encoded = await call.services.datasets.encoded(await version_of(call))
    return web.Response(body=encoded, content_type=INDEX_TYPE)


async def remove_dataset(call: Call, query: RemoveQuery) -> web.StreamResponse:
    """Unregister a dataset version that no active job uses. Its files are not deleted."""
    await limits.require_empty_body(call.request, call.settings)
    command = RemoveDataset(
        **write_fields(call),
        project=await project_to_write(call, query.project),
        name=call.request.match_info["name"][: MAX_REFERENCE_CHARACTERS + 1],
        all_versions=query.all,
    )
    return web.Response(status=204, headers=replay_headers(await propose_or_raise(call, command)))


async def project_to_write(call: Call, named: str | None) -> str:
    """Return the project that a write applies to, requiring the submit role in it.

    If the ``named`` project is unknown to this node, catch up with the log first.
    """
    if named is not None and call.services.state().project(named) is None:
        await call.services.read_barrier(call.settings.write_timeout_s)
    return project_of(call, Role.SUBMIT, named)


ROUTES = (
    Route(
        method="GET",
        path="/api/datasets",
        name="listDatasets",
        summary="List registered datasets and the tasks that create them",
        tag="datasets",
        access=Access.READ,
        handler=list_datasets,
        query=ListQuery,
        responses=(ResponseSpec(200, "Versions and tasks", views.DatasetList),),
        errors=(NotFound,),
    ),
    Route(
        method="GET",
        path="/api/datasets/{name}",
        name="getDataset",
        summary="Get a version of a dataset",
        tag="datasets",
        access=Access.READ,
        handler=get_dataset,
        parameters=DATASET_PARAMETERS,
        query=DatasetQuery,
        responses=(ResponseSpec(200, "The version", views.DatasetDetails),),
        errors=READ_ERRORS,
    ),
    Route(
        method="GET",
        path="/api/datasets/{name}/index",
        name="getDatasetIndex",
        summary="Download the index of a dataset",
        tag="datasets",
        access=Access.READ,
        handler=get_index,
        parameters=DATASET_PARAMETERS,
        query=DatasetQuery,
        responses=(ResponseSpec(200, "The encoded index", content_type=INDEX_TYPE),),
        errors=READ_ERRORS,
    ),
    Route(
        method="DELETE",
        path="/api/datasets/{name}",
        name="removeDataset",
        summary="Remove a version of a dataset without deleting its files",
        tag="datasets",
        access=Access.SUBMIT,
        handler=remove_dataset,
        parameters=DATASET_PARAMETERS,
        query=RemoveQuery,
        write=True,
        responses=(ResponseSpec(204, "The version is removed"),),
        errors=(NotBuilt, NotFound),
    ),
)
