"""Routes for the dashboard's page and static files. They are public, since all data comes from the API.

``make dashboard`` builds them from ``dashboard/`` of the repository.
"""

from __future__ import annotations

import asyncio
import gzip
import hashlib
from functools import cache
from pathlib import PurePath

from aiohttp import hdrs, web
from msgspec import Struct

from distroml.common.dashboard_files import CONTENT_TYPES, PAGE, POLICY, built_files
from distroml.errors import NotFound
from distroml.http.handling.table import Access, Call, ResponseSpec, Route
from distroml.http.server.limits import Query


class _File(Struct, frozen=True):
    body: bytes
    compressed: bytes
    content_type: str
    etag: str


async def get_dashboard(call: Call, query: Query) -> web.StreamResponse:
    """Serve the dashboard, a single-page application that loads everything from this node."""
    return _respond(call.request, (await asyncio.to_thread(_files))[PAGE])


async def get_dashboard_file(call: Call, query: Query) -> web.StreamResponse:
    """Serve a script, stylesheet or image of the dashboard. File names may change between versions."""
    name = call.request.match_info["name"]
    file = (await asyncio.to_thread(_files)).get(name)
    if file is None:
        raise NotFound(f"The dashboard has no file '{name[:100]}'; reload its page.", field="name")
    return _respond(call.request, file)


def _respond(request: web.Request, file: _File) -> web.Response:
    compresses = _accepts_gzip(request.headers.get(hdrs.ACCEPT_ENCODING, ""))
    etag = f"{file.etag}-gzip" if compresses else file.etag
    headers = {
        "Content-Security-Policy": POLICY,
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-cache",  # always revalidate, so that an upgrade shows at once
        "ETag": f'"{etag}"',
        "Vary": hdrs.ACCEPT_ENCODING,
    }
    if any(tag.value == etag for tag in request.if_none_match or ()):
        return web.Response(status=304, headers=headers)
    if compresses:
        headers[hdrs.CONTENT_ENCODING] = "gzip"
    body = file.compressed if compresses else file.body
    return web.Response(body=body, content_type=file.content_type, charset="utf-8", headers=headers)


def _accepts_gzip(accepted: str) -> bool:
    codings = (coding.partition(";") for coding in accepted.lower().replace(" ", "").split(","))
    return any(name == "gzip" and weight.rstrip("0.") != "q=" for name, _, weight in codings)


@cache
def _files() -> dict[str, _File]:
    """Load and compress all dashboard files, keyed by name.

    Loading them together ensures that they belong to one version, and that no name from a request is used as a path.
    """
    files = {}
    for name, body in built_files().items():
        path, etag = PurePath(name), hashlib.sha256(body).hexdigest()[:32]
        files[path.name] = _File(
            body, gzip.compress(body, mtime=0), CONTENT_TYPES[path.suffix], etag
        )
    return files


_UNCHANGED = ResponseSpec(304, "Not modified: the ETag matches If-None-Match")

ROUTES = (
    Route(
        method="GET",
        path="/",
        name="getDashboard",
        summary="Get the dashboard",
        tag="operations",
        access=Access.PUBLIC,
        handler=get_dashboard,
        responses=(ResponseSpec(200, "HTML page", content_type="text/html"), _UNCHANGED),
    ),
    Route(
        method="GET",
        path="/static/{name}",
        name="getDashboardFile",
        summary="Get a static file of the dashboard",
        tag="operations",
        access=Access.PUBLIC,
        handler=get_dashboard_file,
        responses=(ResponseSpec(200, "The file", content_type="*/*"), _UNCHANGED),
    ),
)
