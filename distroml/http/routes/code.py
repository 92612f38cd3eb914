"""Routes for uploading code: a client offers a list of files, then sends those that the cluster is missing."""

from __future__ import annotations

from aiohttp import web

from distroml.errors import CodeMissing, InvalidRequest, InvalidTree, NotBuilt, StoreError
from distroml.http.auth.references import sender_of
from distroml.http.handling.slow_responses import respond_with_keepalive
from distroml.http.handling.table import Access, Call, ResponseSpec, Route
from distroml.http.server import limits
from distroml.http.server.limits import Query
from distroml.model import levels, trees
from distroml.model.commands import SubmitJob
from distroml.runtime.storage.blobs.uploads import Upload
from distroml.spec import JobSpec


async def offer(call: Call, query: Query) -> web.StreamResponse:
    """Start a code upload by offering a list of files, sorted by path.

    The response has the name to use as a job's ``code``, and lists the file contents that are missing. Send those to
    the same node with ``PUT /api/code/{name}``.
    """
    body = await limits.read_large_body(call.request, call.settings, trees.MAX_TREE_BYTES)
    if not body:
        raise InvalidRequest("The body is empty; send a list of files as a JSON object.")
    _refuse_while_upgrading(call)
    sender = sender_of(call.caller, call.services.state())
    return await respond_with_keepalive(call, call.services.uploads.offer(body, sender))


async def upload(call: Call, query: Query) -> web.StreamResponse:
    """Upload the file contents that ``POST /api/code`` reported as missing.

    For each file, the body has one line with its BLAKE3 hash, a space and its size, followed by its bytes.
    """
    name, uploads = call.request.match_info["name"], call.services.uploads
    if not trees.is_name(name):
        raise InvalidRequest(
            "The name in the path must be one that POST /api/code gave.", field="name"
        )
    sender = sender_of(call.caller, call.services.state())
    received = await uploads.receive(name, limits.body_chunks(call.request, call.settings), sender)

    async def secured() -> Upload:
        # Submitting a job also replicates its code, but that request would time out on large code.
        if not received.missing:
            await uploads.secure(name, sender=sender)
        return received

    return await respond_with_keepalive(call, secured())


def _refuse_while_upgrading(call: Call) -> None:
    """Reject an upload if the cluster's level predates uploaded code. Older nodes could not use or store it."""
    submit = SubmitJob(job_id="", run_id="", spec=JobSpec(code="."))
    if refusal := levels.refusal(call.services.state().level, submit):
        raise refusal


_UPLOAD = ResponseSpec(
    200, "The name for a job's 'code', and the blobs that are still missing", Upload
)

ROUTES = (
    Route(
        method="POST",
        path="/api/code",
        name="offerCode",
        summary="Start the upload of a code directory",
        tag="code",
        access=Access.SUBMIT,
        handler=offer,
        body=trees.Tree,
        responses=(_UPLOAD,),
        errors=(InvalidTree, NotBuilt, StoreError),
    ),
    Route(
        method="PUT",
        path="/api/code/{name}",
        name="uploadCode",
        summary="Upload the missing files of a code directory",
        tag="code",
        access=Access.SUBMIT,
        handler=upload,
        takes_bytes=True,
        responses=(_UPLOAD,),
        errors=(CodeMissing, InvalidTree, StoreError),
    ),
)
