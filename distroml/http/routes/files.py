"""Routes that list and download the last committed files of a job's script."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from distroml.errors import FilesAway, FilesLost, InvalidRequest, StoreError
from distroml.http.handling.attachments import attachment, send
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    file_owner_of,
    json_response,
)
from distroml.http.server.connections import begin_stream
from distroml.http.server.limits import BYTES_TYPE, Read
from distroml.http.views import files as file_views
from distroml.model import Job
from distroml.model.trees import MAX_PATH_BYTES, Entry, Tree


class FilesQuery(Read, frozen=True, kw_only=True):
    """Parameters of the list of files."""

    path: Annotated[
        str,
        Meta(max_length=MAX_PATH_BYTES, description="only this file, or all below this directory"),
    ] = ""
    search: Annotated[
        str,
        Meta(
            max_length=MAX_PATH_BYTES,
            description="only paths that contain this string, ignoring case",
        ),
    ] = ""
    folders: Annotated[
        bool,
        Meta(description="list one level only; each directory is one entry with its total size"),
    ] = False
    limit: Annotated[int, Meta(ge=1, le=10_000, description="files per page")] = 1000
    cursor: Annotated[
        str, Meta(max_length=MAX_PATH_BYTES, description="next_cursor of the previous page")
    ] = ""


async def list_files(call: Call, query: FilesQuery) -> web.StreamResponse:
    """List the committed files in the working directory of a job's script, merged from all of its nodes."""
    job = file_owner_of(call)
    tree = await call.services.job_files.tree(job)
    return json_response(await file_page(job.job_id, tree, query))


async def file_page(job_id: str, tree: Tree, query: FilesQuery) -> file_views.JobFileList:
    """Return the page of a file tree that the query selects."""
    return await asyncio.to_thread(
        file_views.file_list,
        job_id,
        tree,
        path=query.path,
        after=query.cursor,
        limit=query.limit,
        search=query.search,
        folders=query.folders,
    )


async def get_file(call: Call, query: Read) -> web.StreamResponse:
    """Download a committed file from the working directory of a job's script.

    The contents are verified while they are sent. If they turn out to be corrupt, the connection is closed before the
    last byte.
    """
    job, path, files = file_owner_of(call), call.request.match_info["path"], call.services.job_files
    if len(path) > MAX_PATH_BYTES:
        raise InvalidRequest(
            f"No file has a path of more than {MAX_PATH_BYTES} bytes.", field="path"
        )
    entry = await asyncio.to_thread(file_views.file_at, job.job_id, await files.tree(job), path)
    return await file_response(call, job, entry, path)


async def file_response(call: Call, job: Job | None, entry: Entry, path: str) -> web.StreamResponse:
    """Send a file as an attachment. If ``job`` is None, only the nodes are searched for its contents."""
    response = attachment(path.rstrip("/").rpartition("/")[2], entry.size_bytes)
    response.etag = entry.blob
    if call.request.method == "HEAD":
        return response
    async with aclosing(call.services.job_files.contents(job, entry)) as chunks:
        async for chunk in chunks:
            # Until the first chunk, an error can still be reported.
            await begin_stream(call.request, response)
            await send(call, response, chunk)
    return response


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/files",
        name="listFiles",
        summary="List the files that a job's script wrote",
        tag="files",
        access=Access.READ,
        handler=list_files,
        query=FilesQuery,
        responses=(ResponseSpec(200, "A page of files", file_views.JobFileList),),
        errors=(FilesAway, FilesLost, StoreError),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/files/{path}",
        name="getFile",
        summary="Download a file that a job's script wrote",
        tag="files",
        access=Access.READ,
        handler=get_file,
        query=Read,
        responses=(
            ResponseSpec(
                200,
                "The file; the ETag is its BLAKE3 hash",
                content_type=BYTES_TYPE,
                headers=("ETag",),
            ),
        ),
        errors=(FilesAway, FilesLost, StoreError),
    ),
)
