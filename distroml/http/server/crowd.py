"""The connection limit of a node, and the response to connections beyond it."""

from __future__ import annotations

from http import HTTPStatus

import msgspec
from msgspec.structs import replace

from distroml.errors import DistroMLError, Unavailable
from distroml.http.server.limits import HttpSettings
from distroml.http.server.problems import PROBLEM_TYPE, RETRY_AFTER_S, Problem, new_request_id


def fit_to_file_limit(settings: HttpSettings, open_files: int) -> HttpSettings:
    """Return the settings with the connection limits lowered to fit a limit on open files.

    Half of the file descriptors are reserved for the node's other work. The backlog is limited too, because rejected
    connections briefly hold descriptors, up to a few times the backlog.
    """
    return replace(
        settings,
        connections_max=min(settings.connections_max, open_files // 2),
        backlog=min(settings.backlog, max(1, open_files // 16)),
    )


def refusal(most: int) -> bytes:
    """Return the raw HTTP 503 response for a connection beyond the limit of ``most`` connections."""
    return raw_response(
        Unavailable(
            f"This node already serves {most} connections, which is its limit; nothing was done. "
            "Try again shortly or at another node."
        )
    )


def raw_response(error: DistroMLError) -> bytes:
    """Serialize an error as a complete HTTP response, for a connection whose request will not be read."""
    problem = Problem(
        type=f"/problems/{error.slug}",
        title=error.title,
        status=error.status,
        detail=error.detail,
        instance="",
        request_id=new_request_id(),
    )
    body = msgspec.json.encode(problem)
    retry = f"Retry-After: {RETRY_AFTER_S}\r\n" if isinstance(error, Unavailable) else ""
    head = (
        f"HTTP/1.1 {error.status} {HTTPStatus(error.status).phrase}\r\n"
        f"Content-Type: {PROBLEM_TYPE}\r\n"
        f"Content-Length: {len(body)}\r\n"
        f"{retry}"
        "Cache-Control: no-store\r\n"
        "Connection: close\r\n\r\n"
    )
    return head.encode() + body
