"""A JSON client for tracker servers. It connects only to allowed addresses, without proxies or redirects."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, TypeVar

import aiohttp
import msgspec

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE
from distroml.runtime.control.masking import Mask
from distroml.runtime.integrations.trackers.sink import RunDeleted, TrackerError
from distroml.runtime.integrations.webhooks.posting import AllowedSockets, cause_of

RESPONSE_TIMEOUT_S = 30.0
MAX_RESPONSE_BYTES = 4 * 1024 * 1024
USUAL_WAIT_S = 30.0
"""The delay after a 429 response that does not specify one."""
MAX_WAIT_S = 3600.0

_Response = TypeVar("_Response")


class Reply(msgspec.Struct):
    """The error fields that MLflow, W&B or GraphQL may include in any JSON response."""

    message: str = ""
    error: str | None = None
    errors: list[Reply] | None = None

    @property
    def error_text(self) -> str:
        return self.errors[0].message if self.errors else self.error or self.message


class Server:
    """An HTTP client session with one tracker server. Call ``close`` when done.

    Args:
        allowed: the destination allowlist, against which each connection's address is checked.
        secret: the password of ``username``, or a bearer token if there is no username. Without a secret, no
            credentials are sent.
    """

    def __init__(self, url: str, allowed: Sequence[str], username: str, secret: str) -> None:
        self.url = url.rstrip("/")
        basic = base64.b64encode(f"{username}:{secret}".encode()).decode()
        headers = {"Authorization": f"Basic {basic}" if username else f"Bearer {secret}"}
        self._mask = Mask([secret, basic] if secret else [])
        self._sockets = AllowedSockets(allowed)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(socket_factory=self._sockets),
            timeout=aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT_S),
            headers=headers if secret else None,
        )

    async def close(self) -> None:
        await self._session.close()

    async def get(self, path: str, query: Mapping[str, str], kind: type[_Response]) -> _Response:
        return self._decoded(*await self._request("GET", path, params=query), kind)

    async def post(self, path: str, body: object, kind: type[_Response]) -> _Response:
        return self._decoded(*await self._request("POST", path, json=body), kind)

    async def _request(
        self, method: str, path: str, **content: Any
    ) -> tuple[aiohttp.ClientResponse, bytes]:
        try:
            async with self._session.request(
                method, self.url + path, allow_redirects=False, **content
            ) as response:
                body = bytearray()
                async for chunk in response.content.iter_any():
                    body += chunk
                    if len(body) > MAX_RESPONSE_BYTES:
                        raise TrackerError(
                            f"{self.url} responded with over {MAX_RESPONSE_BYTES} bytes"
                        )
                return response, bytes(body)
        except TimeoutError:
            raise TrackerError(f"{self.url}: no response within {RESPONSE_TIMEOUT_S:g} s") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            refusal = None if self._sockets.made else self._sockets.refusal
            raise TrackerError(f"{self.url}: {refusal or cause_of(error)}") from None

    def _decoded(
        self, response: aiohttp.ClientResponse, body: bytes, kind: type[_Response]
    ) -> _Response:
        status, error_text = response.status, ""
        try:
            reply = decode_json(body or b"{}", type=Reply)
            error_text = reply.error_text
            if status == HTTPStatus.OK and not reply.errors:
                return decode_json(body or b"{}", type=kind)
        except UNDECODABLE:
            if status >= HTTPStatus.BAD_REQUEST and not body.lstrip().startswith(b"<"):
                error_text = body.decode(errors="replace").strip()
        parts = (
            f"{self.url} responded with {status}",
            self._mask.text(error_text),
            _advice(status, error_text),
        )
        error = RunDeleted if status == HTTPStatus.GONE else TrackerError
        raise error("; ".join(filter(None, parts)), status, _wait_s(status, response.headers))


def _wait_s(status: int, headers: Mapping[str, str]) -> float:
    """Return the retry delay that a response requests, up to ``MAX_WAIT_S``.

    RateLimit-Reset, the time until the project's quota renews, counts only for a 429, because W&B sends it with every
    response.
    """
    is_limited = status == HTTPStatus.TOO_MANY_REQUESTS
    for name in ("Retry-After", "RateLimit-Reset") if is_limited else ("Retry-After",):
        if re.fullmatch(r"[0-9]+(\.[0-9]+)?", seconds := headers.get(name, "")):
            return min(float(seconds), MAX_WAIT_S)
    return USUAL_WAIT_S if is_limited else 0.0


def _advice(status: int, error_text: str) -> str:
    if error_text.startswith("Invalid Host header"):
        return "add this host and port to --allowed-hosts of 'mlflow server'"
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return "check the secret that 'tracking' names, and its rights"
    if status < HTTPStatus.MULTIPLE_CHOICES:
        return "that is not how this tracker responds when it succeeds"
    return "redirects are not followed" if status < HTTPStatus.BAD_REQUEST else ""
