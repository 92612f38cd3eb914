"""The errors that each route can return, for the OpenAPI document.

A route lists only its handler's errors. Errors from guards, limits, body parsing and the Raft log are derived here from
the route's properties, so that the document cannot omit them. The tests check every response of their servers against
the document.
"""

from __future__ import annotations

from distroml.errors import (
    BodyTooLarge,
    Conflict,
    DistroMLError,
    InvalidRequest,
    InvalidSpec,
    KeyReused,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    TooManyRequests,
    Unauthorized,
    Unavailable,
    UnsupportedMedia,
)
from distroml.http.handling.table import Access, Route
from distroml.http.server.problems import (
    FORBIDDEN,
    MISDIRECTED,
    REQUEST_TIMEOUT,
    UNSUPPORTED_EXPECTATION,
    Explanation,
)

Refusal = type[DistroMLError] | Explanation
"""A type of error response. Both alternatives have ``status``, ``slug`` and ``title``."""

_ANY = (InvalidRequest, DistroMLError, FORBIDDEN, MISDIRECTED, UNSUPPORTED_EXPECTATION)
"""Errors that any route can return, caused by the HTTP parser, the guards or bugs."""
_WITH_CREDENTIALS = (Unauthorized, PermissionDenied, TooManyRequests, Unavailable)
"""Errors from ``admission``. Unavailable occurs while the node catches up or cannot confirm a read."""
_WITH_BODY = (REQUEST_TIMEOUT, BodyTooLarge, UnsupportedMedia, InvalidSpec)
"""Errors from ``limits.read_body`` and ``limits.require_empty_body``."""
_WITH_LOG = (Unavailable, OutcomeUnknown, Conflict, InvalidSpec)
"""Errors from proposing a command, which may find no leader, be rejected, or be too large for the log."""


def refusals(route: Route) -> tuple[Refusal, ...]:
    """Return every error that a route can respond with, in no particular order.

    Authentication errors are included even without accounts, since those can be enabled while the nodes run.
    """
    errors: list[Refusal] = [*_ANY, *route.errors]
    if route.access is not Access.PUBLIC:
        errors += _WITH_CREDENTIALS
    if "{" in route.path:
        errors.append(NotFound)
    if route.gated or route.rate_limited:
        errors.append(TooManyRequests)
    if route.method != "GET":
        errors += _WITH_BODY
    if route.write or route.proposes:
        errors += _WITH_LOG
    if route.write:
        errors.append(KeyReused)
    return tuple(dict.fromkeys(errors))
