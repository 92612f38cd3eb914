"""Conversion of DistroML errors, aiohttp errors and unexpected exceptions to RFC 9457 problem documents.

``type`` is ``/problems/<slug>``, which each node serves with an explanation. No traceback ever leaves the node:
an unexpected exception is logged under the ``request_id`` that its response carries.
"""

from __future__ import annotations

import errno
import inspect
import logging
import math
import random
from typing import Any

import msgspec
from aiohttp import web
from msgspec import Struct

from distroml import errors
from distroml.errors import DistroMLError, InvalidRequest, Unavailable
from distroml.http.server.request_keys import REQUEST_ID, RESPONSE_BEGUN

PROBLEM_TYPE = "application/problem+json"
REQUEST_ID_HEADER = "X-Request-Id"
RETRY_AFTER_S = 1

_ids = random.Random()
_log = logging.getLogger(__name__)


class Explanation(Struct, frozen=True):
    """The explanation of an error type, as returned by ``GET /problems/{slug}``."""

    slug: str
    title: str
    status: int
    meaning: str


class Problem(Struct, frozen=True, omit_defaults=True):
    """An error response in the RFC 9457 format. Some error types have additional members."""

    type: str
    title: str
    status: int
    detail: str
    instance: str
    request_id: str
    field: str | None = None
    """Dotted path of the offending input."""


FORBIDDEN = Explanation(
    "forbidden", "Forbidden", 403, "The request may come from a foreign web page."
)
REQUEST_TIMEOUT = Explanation(
    "request-timeout", "Request timeout", 408, "The body did not arrive in time."
)
MISDIRECTED = Explanation(
    "misdirected", "Misdirected request", 421, "The Host is not one of this node."
)
UNSUPPORTED_EXPECTATION = Explanation(
    "unsupported", "Unsupported", 417, "An expectation that cannot be met."
)
# Errors that aiohttp and the guards identify only by an HTTP status.
_BY_STATUS: dict[int, Explanation] = {
    e.status: e for e in (FORBIDDEN, REQUEST_TIMEOUT, MISDIRECTED, UNSUPPORTED_EXPECTATION)
}


ERRORS: dict[str, type[DistroMLError]] = {kind.slug: kind for kind in errors.all_kinds()}
_HTTP_SLUGS: dict[int, type[DistroMLError]] = {
    kind.status: kind
    for kind in (
        errors.InvalidRequest,
        errors.BodyTooLarge,
        errors.UnsupportedMedia,
        errors.NotFound,
        errors.MethodNotAllowed,
        errors.Unauthorized,
        errors.TooManyRequests,
        errors.Unavailable,
    )
}


def explanations() -> dict[str, Explanation]:
    """Return the explanation of every problem type that a node can respond with, by slug."""
    by_slug = {
        slug: Explanation(slug, kind.title, kind.status, inspect.getdoc(kind) or "")
        for slug, kind in ERRORS.items()
        if kind is not errors.ConfigError
    }
    return by_slug | {e.slug: e for e in _BY_STATUS.values()}


def from_outcome(slug: str, detail: str) -> DistroMLError:
    """Return the error for a rejected command. Slugs that only the state machine uses become Conflict."""
    return ERRORS.get(slug, errors.Conflict)(detail)


def new_request_id() -> str:
    """Return a random id of 16 hex digits, which links a response to the node's log."""
    return _ids.getrandbits(64).to_bytes(8).hex()


def request_id_of(request: web.BaseRequest) -> str:
    """Return the request's id, creating it on first use."""
    if REQUEST_ID not in request:
        request[REQUEST_ID] = new_request_id()
    return request[REQUEST_ID]


def respond(request: web.BaseRequest, error: DistroMLError) -> web.Response:
    """Return the problem response for a DistroMLError."""
    response = _document(
        request, error.slug, error.title, error.status, error.detail, error.field, error.extra
    )
    if error.status in (429, 503, 504):
        response.headers["Retry-After"] = str(
            math.ceil(error.extra.get("retry_after_s", RETRY_AFTER_S))
        )
    elif error.status == errors.Unauthorized.status:
        refused = ', error="invalid_token"' if "Authorization" in request.headers else ""
        response.headers["WWW-Authenticate"] = f'Bearer realm="distroml"{refused}'
    return response


def respond_http(request: web.BaseRequest, error: web.HTTPException) -> web.StreamResponse:
    """Return the problem response for an aiohttp exception. Redirects are returned unchanged."""
    if error.status < 400:
        return error
    slug, title = _slug_of(error.status)
    detail = _detail_of(request, error)
    response = _document(request, slug, title, error.status, detail)
    if error.status == REQUEST_TIMEOUT.status:
        response.force_close()  # the rest of the body would be taken for the next request
    for name in ("Allow", "Retry-After"):
        if name in error.headers:
            response.headers[name] = error.headers[name]
    return response


def respond_defect(request: web.BaseRequest, error: BaseException) -> web.Response:
    """Log the traceback of an unexpected exception, and return a 500 that reveals only the request id."""
    _log_defect(request, error)
    kind = DistroMLError
    return _document(
        request,
        kind.slug,
        kind.title,
        kind.status,
        f"An internal error of this node; its log has the details under request {request_id_of(request)}.",
    )


def _log_defect(request: web.BaseRequest, error: BaseException) -> None:
    request_id = request_id_of(request)
    _log.error("request %s %s %s failed", request_id, request.method, request.path, exc_info=error)


def respond_raised(request: web.Request, error: Exception) -> web.StreamResponse:
    """Return the problem response for any exception that a handler raised.

    Raises:
        ConnectionResetError: the client disconnected, or a response had already started and was aborted.
    """
    if isinstance(error, ConnectionResetError):
        raise error
    if not request.get(RESPONSE_BEGUN):
        return _respond_any(request, error)
    _log_defect(request, error)
    if request.transport is not None:
        request.transport.abort()
    raise ConnectionResetError("a response could not be completed") from error


def _respond_any(request: web.Request, error: Exception) -> web.StreamResponse:
    match error:
        case DistroMLError():
            if error.status >= 500:
                _log.warning("request %s: %s: %s", request_id_of(request), error.slug, error.detail)
            return respond(request, error)
        case web.HTTPException():
            return respond_http(request, error)
        case RecursionError():
            return respond(request, InvalidRequest("The request is nested too deeply."))
        case OSError(errno=errno.EMFILE | errno.ENFILE):
            full = "This node has reached its limit of open files; try again shortly or at another node."
            return _respond_any(request, Unavailable(full))
        case _:
            return respond_defect(request, error)


def _document(
    request: web.BaseRequest,
    slug: str,
    title: str,
    status: int,
    detail: str,
    field: str | None = None,
    extra: dict[str, Any] | None = None,
) -> web.Response:
    problem = Problem(
        type=f"/problems/{slug}",
        title=title,
        status=status,
        detail=detail,
        instance=request.rel_url.raw_path[:1024],
        request_id=request_id_of(request),
        field=field,
    )
    members = {**(extra or {}), **msgspec.to_builtins(problem)}
    headers = {"Content-Type": PROBLEM_TYPE, REQUEST_ID_HEADER: problem.request_id}
    return web.Response(status=status, body=msgspec.json.encode(members), headers=headers)


def _slug_of(status: int) -> tuple[str, str]:
    known = _HTTP_SLUGS.get(status) or _BY_STATUS.get(status)
    if known is None:
        known = InvalidRequest if status < 500 else DistroMLError
    return known.slug, known.title


def _detail_of(request: web.BaseRequest, error: web.HTTPException) -> str:
    if isinstance(error, web.HTTPMethodNotAllowed):
        allowed = ", ".join(sorted(error.allowed_methods))
        return f"{request.method[:20]} is not allowed on {request.path[:200]}; use: {allowed}."
    if isinstance(error, web.HTTPNotFound):
        return f"There is nothing at {request.path[:200]}; /openapi.json lists all paths."
    return error.text or error.reason
