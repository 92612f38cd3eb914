"""What a node's response means: a document, or one of the exceptions of ``distroml.errors``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from distroml.client.transport import causes
from distroml.client.transport.streams import library
from distroml.errors import UNDECODABLE, ConfigError, DistroMLError, all_kinds

if TYPE_CHECKING:
    import aiohttp

Json = dict[str, Any]

PROBLEM_PREFIX = "/problems/"
TRY_ELSEWHERE = frozenset({502, 503, 504})


def accepted(status: int, reply: Json) -> Json:
    """The response, unless it is a problem document."""
    if status >= 400:
        raise error_from_problem(status, reply)
    if str(reply.get("type", "")).startswith(PROBLEM_PREFIX):
        # The node had to send its status before it knew how this ends.
        raise error_from_problem(int(reply.get("status", 500)), reply)
    return reply


def error_from_problem(status: int, document: Json) -> DistroMLError:
    """The exception for a problem document: by the last part of its ``type``, else by the status."""
    slug = str(document.get("type", "")).rstrip("/").replace(":", "/").rpartition("/")[2]
    kind = _BY_SLUG.get(slug) or _BY_STATUS.get(status, DistroMLError)
    detail = document.get("detail") or document.get("title") or f"HTTP {status}"
    field = document.get("field")
    extra = {name: value for name, value in document.items() if name not in _PROBLEM_MEMBERS}
    return kind(str(detail), field=None if field is None else str(field), **extra)


_PROBLEM_MEMBERS = frozenset({"type", "title", "status", "detail", "field", "instance", "self"})
_BY_SLUG = {kind.slug: kind for kind in all_kinds()}
_BY_STATUS: dict[int, type[DistroMLError]] = {
    kind.status: kind for kind in reversed(list(all_kinds())) if kind is not ConfigError
}


def document_of(raw: bytes | bytearray, response: aiohttp.ClientResponse, url: str) -> Json:
    """The JSON object that a node responded with; empty for an empty body.

    Raises:
        aiohttp.ClientPayloadError: a node began to respond, and the rest is missing.
        DistroMLError: no node responded.
    """
    if not raw:
        return {}
    try:
        reply = msgspec.json.decode(raw)
    except UNDECODABLE:
        reply = None
    if isinstance(reply, dict):
        return reply
    if response.status in TRY_ELSEWHERE:
        return {}
    if causes.NODE_HEADER in response.headers:
        # Through a proxy that speaks HTTP/1.0 with the node, nothing else tells a broken response from a complete one.
        raise library().ClientPayloadError("the response was cut off")
    raise DistroMLError(causes.of_response(url, response.status, response.headers, bytes(raw)))


def retry_after_s_of(headers: Mapping[str, str]) -> float:
    """How long a response asks to wait; 0 if it does not say."""
    text = headers.get("Retry-After", "")
    return float(text) if text.isdecimal() else 0.0
