"""Conversion of a node's responses to JSON documents or to the exceptions of ``distroml.errors``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from distroml.client.transport import causes
from distroml.client.transport.streams import import_aiohttp
from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, ConfigError, DistroMLError, all_kinds

if TYPE_CHECKING:
    import aiohttp

Json = dict[str, Any]

PROBLEM_PREFIX = "/problems/"
TRY_ELSEWHERE = frozenset({502, 503, 504})


def raise_for_problem(status: int, reply: Json) -> Json:
    """Return ``reply``, or raise the matching exception if it is a problem document."""
    if status >= 400:
        raise error_from_problem(status, reply)
    if str(reply.get("type", "")).startswith(PROBLEM_PREFIX):
        # The node had to send the status line before it knew the outcome.
        raise error_from_problem(int(reply.get("status", 500)), reply)
    return reply


def error_from_problem(status: int, document: Json) -> DistroMLError:
    """Return the exception for a problem document, chosen by the last part of its ``type`` or else by status."""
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
    """Parse a response body as a JSON object. An empty body yields an empty dictionary.

    Raises:
        aiohttp.ClientPayloadError: a node's response was truncated.
        DistroMLError: the response did not come from a node.
    """
    if not raw:
        return {}
    try:
        reply = decode_json(raw)
    except UNDECODABLE:
        reply = None
    if isinstance(reply, dict):
        return reply
    if response.status in TRY_ELSEWHERE:
        return {}
    if causes.NODE_HEADER in response.headers:
        # Behind a proxy that uses HTTP/1.0 upstream, invalid JSON is the only sign of truncation.
        raise import_aiohttp().ClientPayloadError("the response was cut off")
    raise DistroMLError(causes.of_response(url, response.status, response.headers, bytes(raw)))


def retry_after_s_of(headers: Mapping[str, str]) -> float:
    """Return the ``Retry-After`` header in seconds, or 0 if it is missing or not an integer."""
    text = headers.get("Retry-After", "")
    return float(text) if text.isdecimal() else 0.0
