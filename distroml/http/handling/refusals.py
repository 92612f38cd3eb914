"""The errors that a request can get outside its handler: one rule for each layer that it passes.

A route names only its own errors. What the guards, the limits, the reading of the body and the log
may refuse is derived here from what the route is, so that the document cannot leave it out. The
tests check every response of their servers against the document.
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
"""Both have ``status``, ``slug`` and ``title``."""

_ANY = (InvalidRequest, DistroMLError, FORBIDDEN, MISDIRECTED, UNSUPPORTED_EXPECTATION)
"""From the parser, the guards and defects."""
_WITH_CREDENTIALS = (Unauthorized, PermissionDenied, TooManyRequests, Unavailable)
"""From ``admission``; the last while the node catches up, and where a read cannot be confirmed."""
_WITH_BODY = (REQUEST_TIMEOUT, BodyTooLarge, UnsupportedMedia, InvalidSpec)
"""From ``limits.read_body`` and ``limits.read_nothing``."""
_WITH_LOG = (Unavailable, OutcomeUnknown, Conflict, InvalidSpec)
"""From a proposal: it may find no leader, be refused, or not fit into the log."""


def refusals(route: Route) -> tuple[Refusal, ...]:
    """All that may be refused at ``route``, in no order. A cluster can get accounts while its nodes run."""
    found: list[Refusal] = [*_ANY, *route.errors]
    if route.access is not Access.PUBLIC:
        found += _WITH_CREDENTIALS
    if "{" in route.path:
        found.append(NotFound)
    if route.gated or route.rate_limited:
        found.append(TooManyRequests)
    if route.method != "GET":
        found += _WITH_BODY
    if route.write or route.proposes:
        found += _WITH_LOG
    if route.write:
        found.append(KeyReused)
    return tuple(dict.fromkeys(found))
