"""Routes to list, inspect, request, verify, export, remove and import checkpoints.

Lists come from the replicated state. The node that receives a request reads files from the checkpoint's store.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import groupby
from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.errors import (
    Conflict,
    CorruptCheckpoint,
    InvalidRequest,
    NotFound,
    StoreError,
    Unavailable,
)
from distroml.http.handling.attachments import attachment, send
from distroml.http.handling.slow_responses import respond_with_keepalive
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    file_owner_of,
    job_of,
    json_response,
    project_of,
)
from distroml.http.handling.writes import (
    body_as,
    job_write_fields,
    propose_or_raise,
    replay_headers,
)
from distroml.http.server import limits
from distroml.http.server.connections import begin_stream
from distroml.http.server.limits import Query, Read
from distroml.http.server.problems import from_outcome
from distroml.http.services import ReadSeries
from distroml.http.views import checkpoints as views
from distroml.http.views import jobs as job_views
from distroml.model import Checkpoint, Job
from distroml.model.accounts import Role
from distroml.model.commands import ImportCheckpoints, RemoveCheckpoint, RequestCheckpoint
from distroml.model.jobs.saved import best_steps
from distroml.runtime.checkpoint.inspection import Found
from distroml.runtime.checkpoint.ownership import destination, owners_of
from distroml.spec import Checkpointing, JobSpec, Name
from distroml.spec.store_urls import parse_store

IMPORT_BATCH_BYTES = 16 * 1024
"""The maximum serialized size of the checkpoint records in one Raft log entry."""
EXPORT_CHUNK_BYTES = 1024 * 1024
MAX_POINTS = 10_000
"""The maximum number of points of a metric that are searched for its values at checkpoints."""


class ExportQuery(Read, frozen=True, kw_only=True):
    """Query parameters of a checkpoint export."""

    format: Annotated[Literal["safetensors"], Meta(description="safetensors")] = "safetensors"
    all: Annotated[
        bool, Meta(description="include the optimizer's tensors, with the prefix 'optimizer.'")
    ] = False
    values: Annotated[
        bool,
        Meta(
            description="include the tensors of the adapter's own state, with the prefix 'values/'"
        ),
    ] = False


class ImportRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request to import the checkpoints found in a store."""

    store: Annotated[
        str,
        Meta(
            min_length=1,
            max_length=1024,
            description="checkpoint store, in the format of checkpointing.store",
        ),
    ]
    job: (
        Annotated[
            str,
            Meta(max_length=63, description="import only this job's checkpoints; null: all jobs"),
        ]
        | None
    ) = None
    verify: Annotated[
        bool, Meta(description="read every byte first, and skip checkpoints that fail verification")
    ] = False
    project: (
        Annotated[
            Name,
            Meta(
                description="import only this project's jobs; jobs stored without a project are assigned to it"
            ),
        ]
        | None
    ) = None
    from_project: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=63,
                description="import only this project's jobs, and assign them to 'project'",
            ),
        ]
        | None
    ) = None


# --- reads -------------------------------------------------------------------------------------------------------


async def get_checkpoints(call: Call, query: Read) -> web.StreamResponse:
    """List a job's committed checkpoints that are still retained, oldest first."""
    job = file_owner_of(call)
    return await checkpoints_response(job, partial(call.services.history.metric_series, job.job_id))


async def checkpoints_response(job: Job, read: ReadSeries) -> web.Response:
    """Build the response that lists the checkpoints of a live or archived job."""
    diverged, policy = await _diverged_metrics(job, read), job.spec.checkpointing
    return json_response(
        views.CheckpointList(
            job_id=job.job_id,
            checkpoints=[
                views.checkpoint_view(checkpoint, diverged) for checkpoint in job.checkpoints
            ],
            save_request=job.save_request,
            saved_request=job.saved_request,
            verified_step=job_views.verified_step(job),
            best_step=next(iter(best_steps(job.checkpoints, policy)), None),
            best_by=f"{'highest' if policy.best_is == 'max' else 'lowest'} {policy.best_metric}",
            export_best=policy.export_best,
        )
    )


async def get_checkpoint(call: Call, query: Read) -> web.StreamResponse:
    """Return a checkpoint with the list of its files and tensors.

    The manifest is read from the store and verified against the committed hash.
    """
    job = file_owner_of(call)
    checkpoint = _checkpoint_of(call, job)
    async with _read_of(call, checkpoint):
        manifest = await call.services.files.describe(checkpoint)
    diverged = await _diverged_metrics(
        job, partial(call.services.history.metric_series, job.job_id)
    )
    return json_response(views.checkpoint_detail(job, checkpoint, manifest, diverged))


async def _diverged_metrics(job: Job, read: ReadSeries) -> dict[int, str]:
    if all(checkpoint.metric is not None for checkpoint in job.checkpoints):
        return {}
    name, newest = (
        job.spec.checkpointing.best_metric,
        max(checkpoint.step for checkpoint in job.checkpoints),
    )
    series = await read(name, 0, newest, MAX_POINTS)
    return views.diverged_metrics(job, series)


async def export(call: Call, query: ExportQuery) -> web.StreamResponse:
    """Download a checkpoint as a single standard safetensors file.

    The data is verified first. The file holds the model's weights under their original names; ``all`` adds the
    optimizer's tensors, and ``values`` adds those of the adapter's state.
    """
    job = file_owner_of(call)
    checkpoint = _checkpoint_of(call, job)
    async with (
        _read_of(call, checkpoint),
        call.services.files.export(checkpoint, everything=query.all, values=query.values) as path,
    ):
        with path.open("rb") as file:
            response = attachment(_file_name(job, checkpoint), path.stat().st_size)
            await begin_stream(call.request, response)
            while chunk := await asyncio.to_thread(file.read, EXPORT_CHUNK_BYTES):
                await send(call, response, chunk)
            await response.write_eof()
    return response


def _file_name(job: Job, checkpoint: Checkpoint) -> str:
    return f"{job.job_id}-step-{checkpoint.step}.safetensors"


async def verify(call: Call, query: Query) -> web.StreamResponse:
    """Verify a checkpoint by reading every byte and comparing it with the committed hashes.

    Nothing is modified. A slow response starts with status 200 and whitespace; an error after that point arrives as a
    problem document in the body.
    """
    await limits.require_empty_body(call.request, call.settings)
    job = file_owner_of(call)
    checkpoint = _checkpoint_of(call, job)

    async def work() -> views.VerificationView:
        async with _read_of(call, checkpoint):
            checks = await call.services.files.verify(checkpoint, job.checkpoints)
        if any(check.problem for check in checks):
            await _refuse_if_retired(call, checkpoint)
        return views.VerificationView(
            job_id=job.job_id,
            step=checkpoint.step,
            ok=not any(check.problem for check in checks),
            files=[
                views.FileView(path=check.path, size_bytes=check.size_bytes, problem=check.problem)
                for check in checks
            ],
        )

    return await respond_with_keepalive(call, work())


@asynccontextmanager
async def _read_of(call: Call, checkpoint: Checkpoint) -> AsyncIterator[None]:
    """Turn a store error into NotFound if the checkpoint was retired while it was being read."""
    try:
        yield
    except StoreError:
        await _refuse_if_retired(call, checkpoint)
        raise


async def _refuse_if_retired(call: Call, checkpoint: Checkpoint) -> None:
    """Raise NotFound if the checkpoint has been retired or replaced since the request started.

    Other nodes may delete their copies before this node learns of the retirement, hence the read barrier.
    """
    with contextlib.suppress(Unavailable):  # fall back to the local state
        await call.services.read_barrier(call.settings.write_timeout_s)
    current = _checkpoint_of(call, file_owner_of(call))
    if current.manifest_sha256 != checkpoint.manifest_sha256:
        raise NotFound(f"The checkpoint of step {checkpoint.step} was replaced while it was read.")


# --- writes ------------------------------------------------------------------------------------------------------


async def request_checkpoint(call: Call, query: Query) -> web.StreamResponse:
    """Request that a running job save a checkpoint at its next step boundary.

    The response does not wait for the save. The checkpoint is committed once ``saved_request`` in the job's checkpoint
    list reaches the returned ``save_request``.
    """
    await limits.require_empty_body(call.request, call.settings)
    command = RequestCheckpoint(**job_write_fields(call, "POST", "/checkpoint"))
    outcome = await propose_or_raise(call, command)
    job = job_of(call)
    facts = job_views.facts_of(call.services.observed())
    reply = views.SaveRequestView(
        job_id=job.job_id,
        save_request=job.save_request,
        saved_request=job.saved_request,
        step=job_views.step_of(job, facts),
        status=job.status,
    )
    response = json_response(reply, status=202)
    response.headers.update(replay_headers(outcome))
    return response


async def remove_checkpoint(call: Call, query: Query) -> web.StreamResponse:
    """Remove a checkpoint. Its files are deleted in the background.

    The newest checkpoint of an unfinished job cannot be removed, nor can a checkpoint that is still needed.
    """
    await limits.require_empty_body(call.request, call.settings)
    step = _step(call)
    command = RemoveCheckpoint(
        **job_write_fields(call, "DELETE", f"/checkpoints/{step}"), step=step
    )
    outcome = await propose_or_raise(call, command)
    return web.Response(status=204, headers=replay_headers(outcome))


async def import_checkpoints(call: Call, query: Query) -> web.StreamResponse:
    """Scan a store and register its checkpoints as those of finished jobs.

    Use this after all data directories of a cluster were lost, so that ``init_from`` can use the checkpoints. Repeating
    the import adds only what is new. Jobs that this cluster ran itself are left unchanged. Each job is assigned to the
    project named in its files.
    """
    body = await body_as(call, ImportRequest)
    parse_store(body.store, "store")
    if body.from_project is not None and body.project is None:
        raise InvalidRequest("from_project needs the project that gets its jobs.", field="project")
    project_of(call, Role.ADMIN, body.project)
    return await respond_with_keepalive(call, _import(call, body))


async def _import(call: Call, body: ImportRequest) -> views.ImportView:
    survey = await call.services.files.survey(body.store, thorough=body.verify)
    imported: list[views.ImportedJobView] = []
    projects: dict[str, str] = {}
    assumed: list[str] = []
    by_run = sorted(
        survey.found, key=lambda entry: (entry.job_id, entry.run_id, entry.checkpoint.step)
    )
    for (job_id, run_id), group in groupby(by_run, key=lambda entry: (entry.job_id, entry.run_id)):
        entries, state = list(group), call.services.state()
        owners = owners_of(state, job_id, (entry.project for entry in entries))
        if body.job not in (None, job_id) or body.from_project not in (None, *owners):
            continue
        target = destination(state, owners, body.project, body.from_project)
        view = views.ImportedJobView(job_id=job_id, run_id=run_id, steps=[], problem=target.problem)
        if target.project:
            view = await _import_run(call, body, target.project, job_id, run_id, entries)
        if view.steps:
            projects[job_id] = target.project
            assumed += [job_id] if target.assumed else []
        imported.append(view)
    unusable = [
        views.UnusableView(directory=entry.directory, reason=entry.reason)
        for entry in survey.unusable
        if body.job is None or entry.directory.startswith(f"{body.job}/")
    ]
    return views.ImportView(
        store=body.store, jobs=imported, unusable=unusable, projects=projects, assumed=assumed
    )


async def _import_run(
    call: Call, body: ImportRequest, project: str, job_id: str, run_id: str, entries: list[Found]
) -> views.ImportedJobView:
    """Import one run's checkpoints, with one log entry per batch. The next import completes a partial one."""
    at, steps = time.time(), [entry.checkpoint.step for entry in entries]
    spec = JobSpec(name="imported", checkpointing=Checkpointing(store=body.store), project=project)
    if body.from_project is not None:
        spec = replace(
            spec, notes=f"Given to this project by an import from project '{body.from_project}'."
        )
    problem = ""
    for batch in _batches([replace(entry.checkpoint, committed_at=at) for entry in entries]):
        command = ImportCheckpoints(job_id=job_id, run_id=run_id, spec=spec, checkpoints=batch)
        outcome = await call.services.propose(command, call.settings.write_timeout_s)
        if outcome.error:
            problem = from_outcome(outcome.error, outcome.detail).detail
            break
    job = call.services.state().jobs.get(job_id)
    known = (
        {checkpoint.step for checkpoint in job.checkpoints}
        if job and job.run_id == run_id
        else set()
    )
    return views.ImportedJobView(
        job_id=job_id,
        run_id=run_id,
        steps=[step for step in steps if step in known],
        problem=problem,
    )


def _batches(checkpoints: list[Checkpoint]) -> Iterator[tuple[Checkpoint, ...]]:
    batch: list[Checkpoint] = []
    size = 0
    for checkpoint in checkpoints:
        count = len(msgspec.msgpack.encode(checkpoint))
        if batch and size + count > IMPORT_BATCH_BYTES:
            yield tuple(batch)
            batch, size = [], 0
        batch.append(checkpoint)
        size += count
    if batch:
        yield tuple(batch)


# --- shared ------------------------------------------------------------------------------------------------------


def _step(call: Call) -> int:
    return limits.step_of(call.request)


def _checkpoint_of(call: Call, job: Job) -> Checkpoint:
    step = _step(call)
    for checkpoint in job.checkpoints:
        if checkpoint.step == step:
            return checkpoint
    raise NotFound(
        f"Job '{job.job_id}' has no checkpoint of step {step} (it may have been retired).",
        field="step",
    )


_STORE_ERRORS = (StoreError, CorruptCheckpoint)

ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/checkpoints",
        name="getCheckpoints",
        summary="List retained checkpoints, oldest first",
        tag="checkpoints",
        access=Access.READ,
        handler=get_checkpoints,
        query=Read,
        responses=(ResponseSpec(200, "Checkpoints", views.CheckpointList),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/checkpoints/{step}",
        name="getCheckpoint",
        summary="Get a checkpoint with its files and tensors",
        tag="checkpoints",
        access=Access.READ,
        handler=get_checkpoint,
        query=Read,
        responses=(ResponseSpec(200, "The checkpoint", views.CheckpointDetail),),
        errors=_STORE_ERRORS,
    ),
    Route(
        method="DELETE",
        path="/api/jobs/{job_id}/checkpoints/{step}",
        name="removeCheckpoint",
        summary="Remove a checkpoint and its files",
        tag="checkpoints",
        access=Access.SUBMIT,
        handler=remove_checkpoint,
        write=True,
        responses=(ResponseSpec(204, "The checkpoint is removed; its files will be deleted soon"),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/checkpoints/{step}/export",
        name="exportCheckpoint",
        summary="Export a checkpoint as one verified safetensors file",
        tag="checkpoints",
        access=Access.READ,
        handler=export,
        query=ExportQuery,
        responses=(ResponseSpec(200, "The file", content_type=limits.BYTES_TYPE),),
        errors=(Conflict, *_STORE_ERRORS),
        head=False,
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/checkpoints/{step}/verify",
        name="verifyCheckpoint",
        summary="Verify a checkpoint against its committed hashes",
        tag="checkpoints",
        access=Access.SUBMIT,
        handler=verify,
        responses=(ResponseSpec(200, "The result for each file", views.VerificationView),),
        errors=_STORE_ERRORS,
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/checkpoint",
        name="requestCheckpoint",
        summary="Request a checkpoint from a running job",
        tag="checkpoints",
        access=Access.SUBMIT,
        handler=request_checkpoint,
        write=True,
        responses=(ResponseSpec(202, "The request's number", views.SaveRequestView),),
    ),
    Route(
        method="POST",
        path="/api/checkpoints/import",
        name="importCheckpoints",
        summary="Import checkpoints from a store",
        tag="checkpoints",
        access=Access.CLUSTER_ADMIN,
        handler=import_checkpoints,
        body=ImportRequest,
        responses=(ResponseSpec(200, "The result of the import", views.ImportView),),
        proposes=True,
        errors=(NotFound, StoreError),
    ),
)
