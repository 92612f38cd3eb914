"""Routes that provide a job's code and other inputs to ``distroml replay``."""

from __future__ import annotations

import contextlib
import tarfile
from contextlib import aclosing
from typing import Any

import msgspec
from aiohttp import web

from distroml.common import step_ranges
from distroml.common.decoders import convert
from distroml.consensus.state import ClusterState
from distroml.errors import FilesAway, FilesLost, NotFound, StoreError
from distroml.http.auth.references import CODE_ROLE
from distroml.http.handling.attachments import attachment, send
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.server.connections import begin_stream
from distroml.http.server.limits import BYTES_TYPE, Read
from distroml.model import CheckpointStatus, Job, PlatformUse
from distroml.model.datasets.dataset import DatasetVersion, resolve
from distroml.model.trees import Entry
from distroml.runtime.control.replay_order import InitialCheckpoint, ReplayInputs
from distroml.runtime.control.worker_side.user_code import CODE_VALUE


async def get_inputs(call: Call, query: Read) -> web.StreamResponse:
    """Return the inputs needed to recompute a job's steps bit for bit.

    These are the inputs besides its specification, code and checkpoints, such as dataset versions, skipped steps, the
    arithmetic version and the platforms that it ran on.
    """
    job = job_of(call)
    platforms, sources = _recorded_in(await _newest_values(call, job))
    return json_response(
        ReplayInputs(
            job_id=job.job_id,
            run_id=job.run_id,
            arithmetic=job.arithmetic,
            initial=_initial(job),
            datasets=job.datasets,
            opened=_opened(call.services.state(), job),
            lineage=job.lineage,
            skips=_skips(job),
            platforms=job.result.platforms if job.result else platforms,
            sources=sources,
        )
    )


async def _newest_values(call: Call, job: Job) -> dict[str, Any]:
    """Return the manifest values of the job's newest committed checkpoint, or an empty dict if unavailable.

    The values only help to explain a mismatch, so a replay can proceed without them.
    """
    committed = [
        checkpoint
        for checkpoint in job.checkpoints
        if checkpoint.status is CheckpointStatus.COMMITTED
    ]
    if committed:
        with contextlib.suppress(StoreError):
            return (await call.services.files.describe(committed[-1])).values
    return {}


def _recorded_in(values: dict[str, Any]) -> tuple[tuple[PlatformUse, ...], dict[str, str]]:
    """Extract the recorded platforms and source files from a checkpoint's values.

    Both are empty if the values are malformed, since a script may store anything under these keys.
    """
    try:
        platforms = values.get("distroml", {}).get("course", {}).get("platforms", ())
        return (
            convert(platforms, tuple[PlatformUse, ...]),
            convert(values.get(CODE_VALUE, {}), dict[str, str]),
        )
    except (AttributeError, msgspec.ValidationError):
        return (), {}


def _skips(job: Job) -> step_ranges.Ranges:
    return step_ranges.merged(job.health.run.skips, job.result.skipped_steps if job.result else ())


def _initial(job: Job) -> InitialCheckpoint | None:
    if job.initial is None:
        return None
    return InitialCheckpoint(
        job_id=job.initial.directory.partition("/")[0],
        step=job.initial.step,
        weights_only=job.takes_weights_only,
    )


def _opened(state: ClusterState, job: Job) -> dict[str, DatasetVersion]:
    versions = {}
    for name, reference in job.opened.items():
        with contextlib.suppress(NotFound):
            versions[name] = resolve(state.datasets, job.project, reference)
    return versions


async def get_code(call: Call, query: Read) -> web.StreamResponse:
    """Download the code that was uploaded with a job, as a tar archive.

    The files are verified while they are sent. If one turns out to be corrupt, the connection is closed early.
    """
    job, files = job_of(call), call.services.job_files
    if job.spec.code is None:
        raise NotFound(f"Job '{job.job_id}' was submitted without code.")
    entries = (await files.code(job)).entries
    response = attachment(f"{job.job_id}-code.tar", None)
    await begin_stream(call.request, response)
    for entry in entries:
        await send(call, response, _header(entry))
        if entry.blob:
            async with aclosing(files.contents(job, entry)) as chunks:
                async for chunk in chunks:
                    await send(call, response, chunk)
            await send(call, response, bytes(-entry.size_bytes % tarfile.BLOCKSIZE))
    await send(call, response, bytes(2 * tarfile.BLOCKSIZE))
    return response


def _header(entry: Entry) -> bytes:
    member = tarfile.TarInfo(entry.path)
    member.mode = 0o755 if entry.executable or not entry.blob else 0o644
    if entry.blob:
        member.size = entry.size_bytes
    else:
        member.type = tarfile.SYMTYPE if entry.link else tarfile.DIRTYPE
        member.linkname = entry.link
    return member.tobuf(tarfile.PAX_FORMAT)


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/replay",
        name="getReplayInputs",
        summary="Get the information needed to replay a job's steps",
        tag="jobs",
        access=Access.READ,
        handler=get_inputs,
        query=Read,
        responses=(ResponseSpec(200, "Datasets, arithmetic and platforms", ReplayInputs),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/code",
        name="getCode",
        summary="Download the code that was uploaded with a job",
        tag="code",
        access=Access[CODE_ROLE.name],
        handler=get_code,
        query=Read,
        responses=(ResponseSpec(200, "A tar archive", content_type=BYTES_TYPE),),
        errors=(FilesAway, FilesLost, StoreError),
        head=False,
    ),
)
