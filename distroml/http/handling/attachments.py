"""Responses that are files to save. No browser shows one as a page, which could then use the API as the dashboard does."""

from __future__ import annotations

import asyncio
import re
from urllib.parse import quote

from aiohttp import web

from distroml.errors import DistroMLError
from distroml.http.handling.table import Call
from distroml.http.server.limits import BYTES_TYPE

WRITE_BYTES = 256 * 1024
"""A reader must take this much within ``stream_send_timeout_s``."""


def attachment(file_name: str, size_bytes: int | None) -> web.StreamResponse:
    """A response that is yet to be prepared."""
    plain = re.sub(r"[^A-Za-z0-9 ._=+-]", "_", file_name)
    disposition = f'attachment; filename="{plain}"'
    if plain != file_name:  # RFC 6266
        disposition += f"; filename*=UTF-8''{quote(file_name, safe='', errors='replace')}"
    response = web.StreamResponse(
        headers={
            "Content-Type": BYTES_TYPE,
            "Content-Disposition": disposition,
            "Content-Security-Policy": "default-src 'none'; sandbox",
            "Cross-Origin-Resource-Policy": "same-origin",
        }
    )
    response.content_length = size_bytes
    return response


async def send(call: Call, response: web.StreamResponse, data: bytes) -> None:
    """Write to a reader; one that stands still is dropped, with all that this node holds for it.

    So is one whose credentials are no longer accepted.
    """
    try:
        for begin in range(0, len(data), WRITE_BYTES):
            if refusal := call.closing_without_expiry.refusal:
                raise refusal
            async with asyncio.timeout(call.settings.stream_send_timeout_s):
                await response.write(data[begin : begin + WRITE_BYTES])
    except (TimeoutError, DistroMLError):
        if call.request.transport is not None:
            call.request.transport.abort()
        raise ConnectionResetError("the reader of a file was dropped") from None
