"""File download responses.

Their headers stop a browser from rendering the file as a page, which could use the API with the dashboard's rights.
"""

from __future__ import annotations

import asyncio
import re
from urllib.parse import quote

from aiohttp import web

from distroml.errors import DistroMLError
from distroml.http.handling.table import Call
from distroml.http.server.limits import BYTES_TYPE

WRITE_BYTES = 256 * 1024
"""The size of one write. A client must accept this much within ``stream_send_timeout_s``."""


def attachment(file_name: str, size_bytes: int | None) -> web.StreamResponse:
    """Return an unprepared streaming response with the headers of a file download."""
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
    """Write data to a download, aborting the connection if the client stalls or loses its access.

    Aborting releases everything that this node has buffered for the client, and raises ConnectionResetError.
    """
    try:
        for offset in range(0, len(data), WRITE_BYTES):
            if refusal := call.closing_without_expiry.refusal:
                raise refusal
            async with asyncio.timeout(call.settings.stream_send_timeout_s):
                await response.write(data[offset : offset + WRITE_BYTES])
    except (TimeoutError, DistroMLError):
        if call.request.transport is not None:
            call.request.transport.abort()
        raise ConnectionResetError("the reader of a file was dropped") from None
