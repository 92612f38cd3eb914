"""Keep-alive for JSON responses that take longer than a client waits for the first byte.

JSON may start with whitespace, so a space is sent periodically while the work continues. The status is then already
200. A later error is sent as a problem document in the body, whose ``status`` member is authoritative.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import msgspec
from aiohttp import web

from distroml.common.tasks import cancel_all
from distroml.errors import DistroMLError
from distroml.http.handling.table import Call, json_response
from distroml.http.server import limits, problems
from distroml.http.server.connections import begin_stream

FIRST_WORD_S = 1.0
"""The delay before keep-alives start. A response that is ready sooner is sent normally."""
BEAT_S = 2.0
MAX_WORK_S = 4 * 3600.0


async def respond_with_keepalive(call: Call, work: Coroutine[Any, Any, Any]) -> web.StreamResponse:
    """Run ``work`` for up to ``MAX_WORK_S`` and respond with its result as JSON, sending keep-alives meanwhile."""
    task = asyncio.create_task(work)
    try:
        await asyncio.wait([task], timeout=FIRST_WORD_S)
        if task.done():
            return json_response(task.result())
        return await _stream_keepalives(call, task)
    finally:
        await cancel_all([task])


async def _stream_keepalives(call: Call, task: asyncio.Task[Any]) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": limits.JSON_TYPE})
    await begin_stream(call.request, response)
    closing = asyncio.create_task(call.closing_without_expiry.wait())
    try:
        async with asyncio.timeout(MAX_WORK_S):
            while not task.done() and not closing.done():
                await response.write(b" ")
                await asyncio.wait(
                    [task, closing], timeout=BEAT_S, return_when=asyncio.FIRST_COMPLETED
                )
        body = _body(call.request, task)
    except TimeoutError:
        body = _problem(call.request, DistroMLError(f"It was not done within {MAX_WORK_S:g} s."))
    finally:
        closing.cancel()
    if body is not None:
        await response.write_eof(body)
    elif call.request.transport is not None:
        call.request.transport.close()  # the client retries, at another node if this one stops
    return response


def _body(request: web.Request, task: asyncio.Task[Any]) -> bytes | None:
    if not task.done():
        return None
    try:
        return msgspec.json.encode(task.result())
    except DistroMLError as error:
        return _problem(request, error)
    except Exception as error:
        return bytes(problems.respond_defect(request, error).body or b"")  # type: ignore[arg-type]


def _problem(request: web.Request, error: DistroMLError) -> bytes:
    return bytes(problems.respond(request, error).body or b"")  # type: ignore[arg-type]
