"""Routes that list the storage inventory, and that download, replicate or discard loose files.

Loose files are files on a node that no checkpoint or commit covers.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from operator import attrgetter
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from distroml.errors import Conflict, FilesAway, FilesLost, NotFound, PermissionDenied, StoreError
from distroml.http.handling.job_pages import ProjectName
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import propose_or_raise
from distroml.http.routes.files import FilesQuery, file_page, file_response
from distroml.http.server import limits
from distroml.http.server.limits import BYTES_TYPE, Query, Read
from distroml.http.views import storage as views
from distroml.http.views.files import JobFileList
from distroml.model.accounts import ALL_PROJECTS, Role
from distroml.model.commands.loose_files import CopyLooseFiles, DiscardLooseFiles
from distroml.model.nodes.loose_files import MAX_RECORDS, LooseFiles
from distroml.model.trees import Tree


class StorageQuery(Read, frozen=True, kw_only=True):
    """Query parameters that filter the storage inventory."""

    project: ProjectName | None = None
    node: (
        Annotated[str, Meta(max_length=255, description="only this node's loose files")] | None
    ) = None
    loose: Annotated[
        bool, Meta(description="only loose files, which no checkpoint or commit covers")
    ] = False
    limit: Annotated[int, Meta(ge=1, le=MAX_RECORDS)] = 1000


async def list_storage(call: Call, query: StorageQuery) -> web.StreamResponse:
    """List everything that the caller's projects store, with its size and location.

    This includes loose files: files on a node that no checkpoint or commit covers.
    """
    state, node = call.services.state(), query.node
    if query.project is not None:
        project_of(call, Role.READ, query.project)
    if node not in {None, *state.nodes, *(record.node for record in state.loose.values())}:
        raise NotFound(f"There is no node {node!r}; 'distroml nodes' lists them.", field="node")
    # Building the inventory examines every job, so it runs in a thread.
    page = await asyncio.to_thread(
        views.storage_list,
        state,
        project=query.project,
        node=node,
        loose=query.loose,
        limit=query.limit,
    )
    return json_response(page)


def _record(call: Call) -> tuple[str, LooseFiles]:
    """Return the id and record of the loose files named in the path, checking the caller's access.

    The read role is not enough, since a working directory contains the job's code.
    """
    name = call.request.match_info["loose_id"]
    record = call.services.state().loose.get(name)
    if record is None:
        raise NotFound(
            f"There are no loose files {name[:100]!r}; 'distroml storage ls --loose' lists their ids."
        )
    if record.project:
        project_of(call, Role.SUBMIT, record.project)
    elif not call.caller.may(Role.ADMIN, ALL_PROJECTS):
        raise PermissionDenied(f"{name} has no project; ask an administrator of the cluster.")
    return name, record


async def get_loose(call: Call, query: Read) -> web.StreamResponse:
    """Return the location and replication status of loose files, which no checkpoint or commit covers."""
    return json_response(views.loose_view(call.services.state(), _record(call)[0]))


async def copy_loose(call: Call, query: Query) -> web.StreamResponse:
    """Start replicating a set of loose files. Once replicated, they can be downloaded and are included in backups."""
    await limits.require_empty_body(call.request, call.settings)
    await call.services.read_barrier(call.settings.write_timeout_s)
    name, record = _record(call)
    if record.is_only_copy:
        await propose_or_raise(call, CopyLooseFiles(name=name, project=record.project))
    return await get_loose(call, Read())


async def discard_loose(call: Call, query: Query) -> web.StreamResponse:
    """Permanently delete a set of loose files.

    They immediately stop counting against the quota, and no longer prevent their host from being terminated.
    """
    await limits.require_empty_body(call.request, call.settings)
    await call.services.read_barrier(call.settings.write_timeout_s)
    name, record = _record(call)
    await propose_or_raise(call, DiscardLooseFiles(name=name, project=record.project))
    return web.Response(status=204)


async def _tree(call: Call, name: str, record: LooseFiles) -> Tree:
    if record.discarded:
        raise NotFound(f"{name} was discarded.")
    if not record.tree:
        raise Conflict(
            f"Only node '{record.node}' has these files; run 'distroml storage copy {name}' first."
        )
    return await call.services.job_files.loose_tree(record.tree)


async def list_loose_files(call: Call, query: FilesQuery) -> web.StreamResponse:
    """List the contents of a set of loose files. The set must have been replicated first."""
    name, record = _record(call)
    return json_response(
        await file_page(record.directory.job_id, await _tree(call, name, record), query)
    )


async def get_loose_file(call: Call, query: Read) -> web.StreamResponse:
    """Download one file from a replicated set of loose files. Its contents are verified while they are sent."""
    name, record = _record(call)
    entries, path = (await _tree(call, name, record)).entries, call.request.match_info["path"]
    index = bisect_left(entries, path, key=attrgetter("path"))
    if index == len(entries) or entries[index].path != path or not entries[index].blob:
        raise NotFound(
            f"{name} has no file {path[:200]!r}; GET /api/storage/{name}/files lists them.",
            field="path",
        )
    return await file_response(call, None, entries[index], path)


_LOOSE = ResponseSpec(200, "The record", views.LooseView)
_OF_RECORDS = (NotFound, PermissionDenied)
_OF_FILES = (*_OF_RECORDS, Conflict, FilesAway, FilesLost, StoreError)

ROUTES = (
    Route(
        method="GET",
        path="/api/storage",
        name="listStorage",
        summary="List all stored data",
        tag="files",
        access=Access.READ,
        handler=list_storage,
        query=StorageQuery,
        responses=(ResponseSpec(200, "The inventory", views.StorageList),),
        errors=(NotFound,),
    ),
    Route(
        method="GET",
        path="/api/storage/{loose_id}",
        name="getLoose",
        summary="Get a record of loose files",
        tag="files",
        access=Access.SUBMIT,
        handler=get_loose,
        query=Read,
        responses=(_LOOSE,),
        errors=_OF_RECORDS,
    ),
    Route(
        method="DELETE",
        path="/api/storage/{loose_id}",
        name="discardLoose",
        summary="Delete loose files permanently",
        tag="files",
        access=Access.SUBMIT,
        handler=discard_loose,
        responses=(ResponseSpec(204, "The files will be deleted soon"),),
        proposes=True,
        errors=(*_OF_RECORDS, Conflict),
    ),
    Route(
        method="POST",
        path="/api/storage/{loose_id}/copy",
        name="copyLoose",
        summary="Request replication of loose files",
        tag="files",
        access=Access.SUBMIT,
        handler=copy_loose,
        responses=(_LOOSE,),
        proposes=True,
        errors=_OF_RECORDS,
    ),
    Route(
        method="GET",
        path="/api/storage/{loose_id}/files",
        name="listLooseFiles",
        summary="List replicated loose files",
        tag="files",
        access=Access.SUBMIT,
        handler=list_loose_files,
        query=FilesQuery,
        responses=(ResponseSpec(200, "A page of files", JobFileList),),
        errors=_OF_FILES,
    ),
    Route(
        method="GET",
        path="/api/storage/{loose_id}/files/{path}",
        name="getLooseFile",
        summary="Download a replicated loose file",
        tag="files",
        access=Access.SUBMIT,
        handler=get_loose_file,
        query=Read,
        responses=(
            ResponseSpec(
                200,
                "The file; the ETag is its BLAKE3 hash",
                content_type=BYTES_TYPE,
                headers=("ETag",),
            ),
        ),
        errors=_OF_FILES,
    ),
)
