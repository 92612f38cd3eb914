"""Limits on the cost of a request, and strict parsing of bodies, queries and headers.

All client input passes through here before a handler uses it. Invalid input is rejected before it has any effect, with
an error that names the offending field.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from functools import cache
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from distroml.common.decoders import convert, decode_json
from distroml.common.text import json_text
from distroml.common.text.decoding import Unreadable, decode
from distroml.common.text.suggestions import unknown_field
from distroml.errors import (
    UNDECODABLE,
    BodyTooLarge,
    InvalidRequest,
    InvalidSpec,
    UnsupportedMedia,
)
from distroml.http.server.addresses import Network
from distroml.security.identity_provider import OidcSettings
from distroml.security.server_certificate import ServerCertificate

JSON_TYPE = "application/json"
BYTES_TYPE = "application/octet-stream"
_JSON_TYPES = re.compile(r".*[/+]json|application/x-www-form-urlencoded")
"""The content types that are parsed as JSON.

The form type is the default of curl -d, wget and others. A cross-origin web form can send it too, but ``auth.origin``
rejects such requests.
"""
MAX_LINE_BYTES = 32 * 1024
"""The maximum length of the request line. It fits the longest stream cursor (``MAX_CURSOR_CHARACTERS``)."""
MAX_HEADER_BYTES = 32 * 1024
"""The maximum length of a header field. It fits the longest stream cursor in ``Last-Event-ID``."""
MAX_HEADERS = 100
MAX_QUERY_PAIRS = 64
TOKEN_RATE_PER_S = 2000.0
"""The default rate limit per token: far above what dashboards and sweeps send, and below a node's capacity."""
ADDRESS_RATE_PER_S = 4000.0
"""The default rate limit per address. It exceeds a token's, since several users may share a host."""
KEY_HEADER = "Idempotency-Key"
INDEX_HEADER = "X-DistroML-Index"
"""The header with the log index that a response reflects.

A handler that awaits after reading the state must set this header itself.
"""
JOB_ID_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9_-]{0,62}\Z"

_KEY = re.compile(r"[\x21-\x7e]{1,255}\Z")
_JOB_ID = re.compile(JOB_ID_PATTERN)
_STEP = re.compile(r"[0-9]{1,12}\Z")

T = TypeVar("T", bound=Struct)


class HttpSettings(Struct, frozen=True, kw_only=True):
    """Limits of one node's HTTP server; each has a default that suits a small host."""

    body_max_bytes: int = 1024 * 1024
    body_timeout_s: float = 10.0
    """The timeout for receiving a whole request body."""
    upload_pause_s: float = 30.0
    """The idle timeout of a code upload, whose total duration is not limited."""
    write_timeout_s: float = 10.0
    """How long a write waits for the log before the response is 503 or 504."""
    requests_max: int = 256
    """Limit on concurrent requests, excluding streams and probes."""
    streams_max: int = 256
    """Limit on open WebSocket and SSE streams."""
    connections_max: int = 2048
    backlog: int = 1024
    """The maximum number of connections that wait to be accepted, and that are accepted in one batch."""
    keepalive_timeout_s: float = 75.0
    stream_heartbeat_s: float = 20.0
    stream_send_timeout_s: float = 10.0
    """The send timeout, after which a slow reader is disconnected."""
    stream_resource_s: float = 1.0
    """The minimum interval between two ``resource`` messages of one stream."""
    shutdown_timeout_s: float = 3.0
    allowed_hosts: tuple[str, ...] = ()
    """Additional lowercase names that are accepted in the ``Host`` header, or ``*`` for any.

    ``localhost``, IP addresses, this host's name and the names in the nodes' URLs are always accepted.
    """
    token_rate_per_s: float = TOKEN_RATE_PER_S
    """The rate limit per token, or 0 for no limit."""
    address_rate_per_s: float | None = None
    """The rate limit per address, or 0 for no limit.

    None means ``ADDRESS_RATE_PER_S`` if the cluster requires credentials, and no limit otherwise.
    """
    trusted_proxies: tuple[Network, ...] = ()
    """The proxies whose ``X-Forwarded-For`` header is trusted."""
    certificate: ServerCertificate | None = None
    """The TLS certificate, or None to serve plain HTTP."""
    oidc: OidcSettings | None = None
    launcher_host: str = ""
    """This host's name if the node is the private one of a ``distroml-run``, or else empty."""


class Query(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of a route, one field each. This base class allows none."""


class Read(Query, frozen=True, kw_only=True):
    """The query parameters common to reads under ``/api``."""

    consistency: Annotated[
        Literal["local", "linearizable"],
        Meta(
            description="local: read the responding node's state, as of the log index in X-DistroML-Index; linearizable: include every write that any node acknowledged before this request"
        ),
    ] = "local"


Brief = Annotated[
    bool,
    Meta(
        description="in a distroml-run of more than 16 nodes, leave out the details of other nodes and their ranks, which a node may first have to fetch"
    ),
]


class BriefRead(Read, frozen=True, kw_only=True):
    """The query parameters of a read that every host of a ``distroml-run`` can afford to repeat."""

    brief: Brief = False


def job_id_of(request: web.Request) -> str:
    """Return the ``{job_id}`` path parameter, or raise InvalidRequest if it is malformed."""
    job_id = request.match_info["job_id"]
    if not _JOB_ID.match(job_id):
        raise InvalidRequest(
            "The job id in the path must be 1 to 63 letters, digits, '-' or '_'.", field="job_id"
        )
    return job_id


def step_of(request: web.Request) -> int:
    """Return the ``{step}`` path parameter, or raise InvalidRequest if it is not a non-negative integer."""
    text = request.match_info["step"]
    if not _STEP.match(text):
        raise InvalidRequest(
            f"The step in the path must be an integer, not {text[:40]!r}.", field="step"
        )
    return int(text)


def parse_query(request: web.Request, kind: type[T]) -> T:
    """Parse the query string into a ``Query`` Struct. Parameters of tuple type may be repeated.

    Raises:
        InvalidRequest: a parameter is unknown, repeated, mistyped or out of range; ``field`` names it.
    """
    if not request.rel_url.raw_query_string and not _has_required(kind):
        return kind()
    types = _field_types(kind)
    if len(request.query) > MAX_QUERY_PAIRS:
        raise InvalidRequest(f"More than {MAX_QUERY_PAIRS} query parameters.")
    values: dict[str, Any] = {}
    for name in dict.fromkeys(request.query):
        occurrences = request.query.getall(name)
        if name not in types:
            if not kind.__struct_config__.forbid_unknown_fields:
                continue
            known = ", ".join(types) or "none"
            raise InvalidRequest(
                f"Unknown query parameter {name[:100]!r}; this path takes: {known}.",
                field=name[:100],
            )
        if _is_tuple(types[name]):
            values[name] = occurrences
        elif len(occurrences) > 1:
            raise InvalidRequest(f"Query parameter '{name}' is given twice.", field=name)
        else:
            values[name] = occurrences[0]
    try:
        return convert(values, kind, strict=False)
    except msgspec.ValidationError as error:
        text, _, where = str(error).partition(" - at `$.")
        name = re.split(r"[.\[`]", where)[0]
        value = ", ".join(request.query.getall(name, []))[:100]
        raise InvalidRequest(
            f"Query parameter '{name}': {_lower_first(text)}; {value!r} was given.",
            field=name or None,
        ) from None


@cache
def _field_types(kind: type[Struct]) -> dict[str, Any]:
    return {field.encode_name: field.type for field in msgspec.structs.fields(kind)}


@cache
def _has_required(kind: type[Struct]) -> bool:
    return any(field.required for field in msgspec.structs.fields(kind))


def _is_tuple(kind: Any) -> bool:
    bare = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    return get_origin(bare) is tuple


def idempotency_key(request: web.Request) -> str | None:
    """Return the ``Idempotency-Key`` header, or None if it is absent.

    Raises:
        InvalidRequest: the header is repeated, empty, too long or not visible ASCII.
    """
    keys = request.headers.getall(KEY_HEADER, [])
    if not keys:
        return None
    if len(keys) > 1 or not _KEY.match(keys[0]):
        raise InvalidRequest(
            f"{KEY_HEADER} must be given once, as 1 to 255 visible ASCII characters without spaces.",
            field=KEY_HEADER,
        )
    return keys[0]


async def read_body(request: web.Request, settings: HttpSettings) -> bytes:
    """Read a whole JSON request body and return it as UTF-8 bytes, transcoding it if necessary.

    A missing Content-Type counts as JSON, and so does the form type that clients send by default. The type of an empty
    body is ignored.

    Raises:
        UnsupportedMedia: the media type, charset or content coding is not supported.
        BodyTooLarge: the body exceeds ``body_max_bytes``.
        InvalidRequest: the body cannot be read.
        InvalidSpec: the body has a duplicate field.
    """
    if not request.can_read_body:
        return b""
    _check_media(request)
    announced = request.content_length
    if announced is not None and announced > settings.body_max_bytes:
        raise _too_large(settings.body_max_bytes)
    try:
        if request.content.is_eof():  # already received, so skip the cost of a timer
            return _plain(await request.read())
        async with asyncio.timeout(settings.body_timeout_s):
            return _plain(await request.read())
    except web.HTTPRequestEntityTooLarge:
        raise _too_large(settings.body_max_bytes) from None
    except TimeoutError:
        raise web.HTTPRequestTimeout(
            text=f"The body did not arrive within {settings.body_timeout_s:g} s."
        ) from None
    except (web.RequestPayloadError, ValueError) as error:
        raise InvalidRequest(f"The body cannot be read: {error}.") from None


async def read_large_body(request: web.Request, settings: HttpSettings, most_bytes: int) -> bytes:
    """Read a machine-generated JSON body of up to ``most_bytes`` verbatim, with only an idle timeout."""
    if not request.body_exists:
        return b""
    _check_media(request)
    if (request.content_length or 0) > most_bytes:
        raise _too_large(most_bytes)
    body = bytearray()
    async for chunk in body_chunks(request, settings):
        body += chunk
        if len(body) > most_bytes:
            raise _too_large(most_bytes)
    return bytes(body)


async def body_chunks(request: web.Request, settings: HttpSettings) -> AsyncIterator[bytes]:
    """Yield the body's chunks as they arrive, with ``upload_pause_s`` as idle timeout and no size limit."""
    _check_coding(request)
    while True:
        try:
            async with asyncio.timeout(settings.upload_pause_s):
                chunk = await request.content.readany()
        except TimeoutError:
            raise web.HTTPRequestTimeout(
                text=f"Nothing of the body arrived for {settings.upload_pause_s:g} s."
            ) from None
        except web.RequestPayloadError as error:
            raise InvalidRequest(f"The body cannot be read: {error}.") from None
        if not chunk:
            return
        yield chunk


async def require_empty_body(request: web.Request, settings: HttpSettings) -> None:
    """Check that the request has no body, or only an empty JSON object.

    Raises:
        InvalidRequest: the body is not JSON.
        InvalidSpec: the body has content; the error names the first field.
    """
    if not request.can_read_body:
        return
    body = await read_body(request, settings)
    if not body.strip():
        return
    try:
        decode_json(body, type=Query)
    except msgspec.ValidationError as error:
        raise InvalidSpec(
            f"This request takes no fields: {error}.", field=unknown_field(str(error))
        ) from None
    except UNDECODABLE as error:
        raise InvalidRequest(f"The body is not JSON: {error}.") from None


def _plain(body: bytes) -> bytes:
    """Transcode a JSON body to UTF-8, and raise InvalidSpec if it has a duplicate field."""
    if _is_plain(body):
        return body
    try:
        text = decode(body)
        json_text.parse(text)
    except Unreadable as error:
        if error.field is not None:
            raise InvalidSpec(f"The body: {error}.", field=error.field) from None
        return body
    except UNDECODABLE:
        pass  # the typed decoder reports the error later
    return text.encode() or body


def _is_plain(body: bytes) -> bool:
    """Return whether the body is certainly UTF-8 JSON without duplicate fields.

    Decoding and re-encoding drops a duplicate field, and with it a colon. Comparing the numbers of colons is several
    times faster than searching for duplicates.
    """
    if b"\\u003" in body:
        return False  # possibly an escaped colon
    try:
        return msgspec.json.encode(decode_json(body)).count(b":") == body.count(b":")
    except UNDECODABLE:
        return False


def _check_coding(request: web.Request) -> None:
    coding = request.headers.get("Content-Encoding", "identity").strip().lower()
    if coding != "identity":
        raise UnsupportedMedia(
            f"Content-Encoding '{coding[:40]}' is not supported; send the body uncompressed.",
            field="Content-Encoding",
        )


def _check_media(request: web.Request) -> None:
    _check_coding(request)
    if request.headers.get("Content-Type", JSON_TYPE) == JSON_TYPE:
        return
    charset = (request.charset or "utf-8").lower()
    if not _JSON_TYPES.fullmatch(request.content_type) or charset not in (
        "utf-8",
        "utf8",
        "us-ascii",
    ):
        content_type = request.headers["Content-Type"][:100]
        raise UnsupportedMedia(
            f"Content-Type '{content_type}' is not supported; send '{JSON_TYPE}' in UTF-8.",
            field="Content-Type",
        )


def _too_large(most_bytes: int) -> BodyTooLarge:
    return BodyTooLarge(
        f"The body is larger than {most_bytes} bytes, the limit of this endpoint.",
        limit_bytes=most_bytes,
    )


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]
