"""HTTP requests, transfers and streams that fail over between the nodes of a cluster.

``calls`` defines the API methods and ``failover`` chooses the next node. This module does the I/O, with bounded times
and sizes. aiohttp is imported on the first call, since it takes longer to load than the rest of the CLI.
"""

from __future__ import annotations

import asyncio
import math
import random
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from distroml import __version__
from distroml.client.transport import causes
from distroml.client.transport.authorization import Throttled, authorizing
from distroml.client.transport.failover import Attempt, Failover
from distroml.client.transport.responses import (
    TRY_ELSEWHERE,
    document_of,
    error_from_problem,
    raise_for_problem,
    retry_after_s_of,
)
from distroml.client.transport.responses import Json as Json
from distroml.client.transport.streams import (
    CONNECT_TIMEOUT_S,
    MAX_EVENT_BYTES,
    OPENED,
    NoWebSocket,
    import_aiohttp,
    plain_events,
    websocket_events,
)
from distroml.client.transport.target import Target, find_target
from distroml.common.files import replace_durably
from distroml.errors import ConfigError, DistroMLError, Unavailable
from distroml.security.trust import trusting

if TYPE_CHECKING:
    import aiohttp

    from distroml.client.types import StreamMessage

Params = Mapping[str, str | int | list[str] | None]
_Query = dict[str, str | list[str]]

DEFAULT_TIMEOUT_S = 30.0
IDLE_TIMEOUT_S = 6.0
"""Read timeout after which a call abandons a silent node and tries another."""
RESUME_PAUSE_S = 0.05
"""Minimum time between two connections of a stream, so that a node which drops it at once is not
flooded."""
STREAM_HELD_S = 2.0
"""Time after which an open stream counts as having worked, even without an event.

Nodes close a stream when its token expires.
"""
MAX_RESPONSE_BYTES = 64 * 1024 * 1024
END_EVENT = "end"
UPLOAD_TIMEOUT_S = 4 * 3600.0
DOWNLOAD_IDLE_S = 600.0
"""Read timeout for downloads. It is long because a node verifies a whole export before sending the first byte."""


class Transport:
    """An HTTP session for one cluster, with failover between its nodes.

    Args:
        target: the cluster, or the base URLs of its nodes.
        timeout_s: the timeout of each call, including all retries.

    Raises (all calls):
        Unavailable: no node responded in time; names all URLs tried. OutcomeUnknown where a write may have happened.
        DistroMLError: the subclass for the problem document that a node responded with.
    """

    def __init__(self, target: Target | Sequence[str], timeout_s: float) -> None:
        self.target = target if isinstance(target, Target) else find_target(target)
        self.urls = self.target.urls
        if timeout_s <= 0:
            raise ConfigError(f"timeout_s must be positive, not {timeout_s}.", field="timeout_s")
        self.timeout_s = timeout_s
        self._preferred = 0
        self._session: aiohttp.ClientSession | None = None
        self._without_websocket: set[str] = set()
        """Nodes behind a proxy that does not forward WebSockets."""

    @property
    def preferred_url(self) -> str:
        """The node that the next request tries first."""
        return self.urls[self._preferred]

    async def close(self) -> None:
        """Close all connections."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def call(
        self,
        method: str,
        path: str,
        *,
        params: Params | None = None,
        body: bytes | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> Json:
        """Send a request, failing over between nodes, and return the response document.

        Args:
            params: query parameters; those that are None are omitted.
            key: the ``Idempotency-Key`` to send with every attempt, for a write that is not safe to repeat.
            timeout_s: overrides the client's timeout, for slow operations.
        """
        headers = {} if key is None else {"Idempotency-Key": key}
        if body is not None:
            headers["Content-Type"] = "application/json"
        query = _query(params)
        failover = self._failover(timeout_s=timeout_s)
        while (attempt := failover.next(_now())) is not None:
            await asyncio.sleep(attempt.wait_s)
            sent: set[str] = set()
            try:
                status, retry_after_s, reply, busy = await self._request_once(
                    attempt,
                    method,
                    path,
                    params=query,
                    data=body,
                    headers=headers,
                    trace_request_ctx=sent,
                )
            except Throttled as throttled:
                failover.throttled(throttled.refusal, throttled.retry_after_s)
                continue
            except (
                import_aiohttp().ConnectionTimeoutError,
                import_aiohttp().ClientConnectorError,
            ) as error:
                why = causes.of_error(error, attempt.url)
                failover.failed(why, reached=bool(sent), maybe_done=bool(sent))
                continue
            except (import_aiohttp().ClientError, OSError) as error:
                why = causes.of_error(error, attempt.url)
                failover.failed(why, reached=True, maybe_done=True)
                continue
            if status in TRY_ELSEWHERE:
                unknown = status != 503
                failover.failed(busy, reached=True, maybe_done=unknown, retry_after_s=retry_after_s)
                continue
            self._preferred = failover.index
            return raise_for_problem(status, reply)
        raise failover.error(f"{method} {path}", key)

    async def upload(self, path: str, chunks: Iterator[bytes]) -> Json:
        """Stream ``chunks`` in a PUT request to the last node that responded, without retrying.

        If that node is unavailable, the next call starts with another. The chunks can be consumed only once, so the
        caller must handle ``Throttled``.
        """
        index = self._preferred
        attempt = Attempt(self.urls[index], 0.0, UPLOAD_TIMEOUT_S)
        headers = {"Content-Type": "application/octet-stream"}
        try:
            async with asyncio.timeout(None) as stall:
                data = _watched(chunks, stall, self.timeout_s)
                once = (_without_retry(), authorizing(self.target))
                status, _, reply, why = await self._request_once(
                    attempt, "PUT", path, data=data, headers=headers, middlewares=once
                )
            if status not in TRY_ELSEWHERE:
                return raise_for_problem(status, reply)
        except Unavailable as error:
            why = error.detail
        except (import_aiohttp().ClientError, OSError) as error:
            if isinstance(error.__cause__, DistroMLError):  # raised by ``chunks``
                raise error.__cause__ from None
            why = causes.of_error(error, attempt.url)
        self._preferred = (index + 1) % len(self.urls)
        raise Unavailable(f"{attempt.url} ({why})")

    async def download(
        self, path: str, target: Path, *, params: Params | None = None, timeout_s: float
    ) -> int:
        """Download a file atomically to ``target``, and return its size in bytes.

        If a node fails midway, the download restarts on another one.

        Raises:
            OSError: ``target`` cannot be written.
        """
        failover = self._failover(timeout_s=timeout_s)
        part = target.with_name(f".{target.name[:48]}.{secrets.token_hex(4)}.part")
        try:
            while (attempt := failover.next(_now())) is not None:
                await asyncio.sleep(attempt.wait_s)
                try:
                    size = await self._fetch(attempt, path, part, _query(params))
                except (
                    import_aiohttp().ConnectionTimeoutError,
                    import_aiohttp().ClientConnectorError,
                ) as error:
                    failover.failed(causes.of_error(error, attempt.url), reached=False)
                    continue
                except import_aiohttp().ClientError as error:
                    failover.failed(causes.of_error(error, attempt.url), reached=True)
                    continue
                except Throttled as throttled:
                    failover.throttled(throttled.refusal, throttled.retry_after_s)
                    continue
                except Unavailable as error:
                    failover.failed(error.detail, reached=True)
                    continue
                self._preferred = failover.index
                # Sync to disk, since the user may delete the cluster's copy next.
                await asyncio.to_thread(replace_durably, part, target)
                return size
            raise failover.error(f"GET {path}")
        finally:
            part.unlink(missing_ok=True)

    async def _fetch(self, attempt: Attempt, path: str, part: Path, query: _Query) -> int:
        """Download a whole file from one node to ``part`` and return its size. An error response is raised."""
        aiohttp = import_aiohttp()
        timeout = aiohttp.ClientTimeout(
            total=attempt.timeout_s, sock_connect=CONNECT_TIMEOUT_S, sock_read=DOWNLOAD_IDLE_S
        )
        async with self._open().get(
            attempt.url + path, params=query, timeout=timeout, allow_redirects=False
        ) as response:
            if response.status != 200:
                raw = await response.content.read(MAX_EVENT_BYTES)
                reply = document_of(raw, response, attempt.url)
                if response.status in TRY_ELSEWHERE and not reply:
                    raise Unavailable(
                        causes.explain_retryable_status(response.status, response.headers, {}, raw)
                    )
                raise error_from_problem(response.status, reply)
            with part.open("wb") as file:
                async for chunk in response.content.iter_any():
                    file.write(chunk)
                return file.tell()

    async def _request_once(
        self, attempt: Attempt, method: str, path: str, **request: Any
    ) -> tuple[int, float, Json, str]:
        """Send one request to one node.

        Returns the status, ``Retry-After`` in seconds, the document, and the reason to try another node (if any).
        """
        aiohttp = import_aiohttp()
        timeout = aiohttp.ClientTimeout(
            total=attempt.timeout_s, sock_connect=CONNECT_TIMEOUT_S, sock_read=IDLE_TIMEOUT_S
        )
        async with self._open().request(
            method, attempt.url + path, timeout=timeout, allow_redirects=False, **request
        ) as response:
            raw = bytearray()
            async for chunk in response.content.iter_any():
                raw += chunk
                if len(raw) > MAX_RESPONSE_BYTES:
                    raise DistroMLError(
                        f"{attempt.url}{path} responded with more than {MAX_RESPONSE_BYTES} bytes; "
                        "ask for fewer lines, points or jobs."
                    )
            reply, busy = document_of(raw, response, attempt.url), ""
            if response.status in TRY_ELSEWHERE:
                busy = causes.explain_retryable_status(
                    response.status, response.headers, reply, bytes(raw)
                )
            return response.status, retry_after_s_of(response.headers), reply, busy

    async def stream(
        self, job_path: str, cursor: str | None, types: Sequence[str]
    ) -> AsyncGenerator[StreamMessage, None]:
        """Yield a job's events from ``cursor`` to the end event, resuming on another node after a failure."""
        aiohttp = import_aiohttp()
        failover = self._failover(persist=True)
        while (attempt := failover.next(_now())) is not None:
            await asyncio.sleep(attempt.wait_s)
            why, delivered, opened_s = "the stream closed before its end event", False, math.inf
            try:
                async with aclosing(self._events(attempt, job_path, cursor, types)) as events:
                    async for event in events:
                        if event is OPENED:
                            opened_s = _now()
                            continue
                        cursor = event.get("cursor", cursor)
                        delivered = True
                        self._preferred = failover.index
                        yield cast("StreamMessage", event)
                        if event.get("type") == END_EVENT:
                            return
            except Throttled as throttled:
                failover.throttled(throttled.refusal, throttled.retry_after_s)
                continue
            except NoWebSocket:
                self._without_websocket.add(attempt.url)
                why = "a proxy does not forward WebSockets"
            except aiohttp.ClientResponseError as error:
                if error.status not in TRY_ELSEWHERE:
                    raise await self._explain_refusal(job_path, error.status) from None
                why = f"HTTP {error.status}"
            except (aiohttp.ClientError, OSError) as error:
                why = causes.of_error(error, attempt.url)
            if delivered or _now() - opened_s >= STREAM_HELD_S:
                # Restart the timeout at the disconnect, since the job's last event may be hours old.
                failover.renew(_now() + self.timeout_s)
            failover.failed(why, reached=True)
            await asyncio.sleep(RESUME_PAUSE_S)
        raise failover.error(f"stream of {job_path}")

    def _events(
        self, attempt: Attempt, job_path: str, cursor: str | None, types: Sequence[str]
    ) -> AsyncGenerator[Json, None]:
        """Open the event stream on one node, over a WebSocket if possible and otherwise as Server-Sent Events."""
        query = {} if cursor is None else {"cursor": cursor}
        if types:
            query["types"] = ",".join(types)
        read = plain_events if attempt.url in self._without_websocket else websocket_events
        return read(self._open(), f"{attempt.url}{job_path}/stream", query)

    async def _explain_refusal(self, job_path: str, status: int) -> DistroMLError:
        """Return the error behind a refused stream by fetching the job, since a refused WebSocket has no body."""
        try:
            await self.call("GET", job_path)
        except DistroMLError as error:
            return error
        detail = f"The stream was refused with HTTP {status}: check its cursor and types."
        return error_from_problem(status, {"detail": detail})

    def _failover(self, *, persist: bool = False, timeout_s: float | None = None) -> Failover:
        return Failover(
            self.urls,
            start=self._preferred,
            deadline=_now() + (self.timeout_s if timeout_s is None else timeout_s),
            random=random.SystemRandom().random,
            persist=persist,
        )

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            aiohttp = import_aiohttp()
            self._session = aiohttp.ClientSession(
                cookie_jar=aiohttp.DummyCookieJar(),
                headers={"Accept": "application/json", "User-Agent": f"distroml/{__version__}"},
                trace_configs=[note_sent()],
                connector=aiohttp.TCPConnector(ssl=trusting(self.target.authorities)),
                middlewares=(authorizing(self.target),),
            )
        return self._session


def note_sent() -> aiohttp.TraceConfig:
    """Return a trace config that adds a request's method to its ``trace_request_ctx`` set once it is sent.

    aiohttp resends an idempotent request if a keep-alive connection turns out to be closed. So a
    refused connection does not mean that nothing happened: the node may have died after receiving
    the first attempt.
    """

    async def sent(_: Any, context: Any, request: Any) -> None:
        if context.trace_request_ctx is not None:
            context.trace_request_ctx.add(request.method)

    config: aiohttp.TraceConfig = import_aiohttp().TraceConfig()
    config.on_request_headers_sent.append(sent)
    return config


def _without_retry() -> aiohttp.ClientMiddlewareType:
    """Return a single-use middleware that prevents aiohttp from retrying a request.

    Before version 3.14, aiohttp retries a failed PUT with only the remainder of its body.
    """
    failures: list[Exception] = []

    async def send_once(
        request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        if failures:
            raise failures[0]
        try:
            return await send(request)
        except import_aiohttp().ClientError as error:
            failures.append(error)
            raise

    return send_once


async def _watched(
    chunks: Iterator[bytes], stall: asyncio.Timeout, limit_s: float
) -> AsyncIterator[bytes]:
    """Yield ``chunks``, letting ``stall`` expire if one is not consumed within ``limit_s``.

    aiohttp has no timeout for a node that has stopped reading.
    """
    while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
        stall.reschedule(asyncio.get_running_loop().time() + limit_s)
        yield chunk
    stall.reschedule(None)


def _query(params: Params | None) -> _Query:
    """Convert query parameters to strings, dropping ``None``. A list becomes a repeated parameter."""
    present = {name: value for name, value in (params or {}).items() if value is not None}
    return {
        name: value if isinstance(value, list) else str(value) for name, value in present.items()
    }


def _now() -> float:
    return time.monotonic()
