"""A minimal HTTP client for the GCP and Azure APIs, authenticated as this machine.

Nothing is retried here: the leader repeats a call, with backoff.
"""

from __future__ import annotations

import http.client
import json
import urllib.error
import urllib.request
from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct

from distroml.deploy.clouds.calls import MAX_MESSAGE_CHARACTERS, CloudRequestFailed

TIMEOUT_S: Final = 15.0
MAX_BYTES: Final = 64 * 1024 * 1024
MAX_PAGES: Final = 1000

_RETRYABLE_STATUSES: Final = (401, 408, 429)
"""The 4xx statuses that are retryable like a 5xx, and do not count as a rejection."""


class Response(Struct, frozen=True):
    request: str
    status: int
    content: bytes

    @property
    def is_ok(self) -> bool:
        return 200 <= self.status < 300

    def body(self) -> bytes:
        """Return the response body, or raise ``CloudRequestFailed`` if the status is not 2xx."""
        if not self.is_ok:
            raise self.unanswered()
        return self.content

    def document(self) -> dict[str, Any]:
        """Parse the body of a successful response as a JSON object, or raise ``CloudRequestFailed``."""
        if (document := _object_in(self.body())) is None:
            raise CloudRequestFailed(f"{self.request}: the response is no JSON object")
        return document

    def error(self) -> dict[str, Any]:
        """Return the ``error`` object of a rejection, falling back to the body as its message."""
        error = (_object_in(self.content) or {}).get("error")
        return error if isinstance(error, dict) else {"message": self._text()}

    def unanswered(self) -> CloudRequestFailed:
        """Return the retryable ``CloudRequestFailed`` error that describes this response."""
        return CloudRequestFailed(f"{self.request}: HTTP {self.status}: {self._text()}")

    def _text(self) -> str:
        return " ".join(self.content.decode(errors="replace").split())[:MAX_MESSAGE_CHARACTERS]


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """A handler that disables redirects, which could leak the token to another host."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


def authorization(url: str, headers: Mapping[str, str]) -> dict[str, str]:
    """Fetch an access token from a metadata service and return it as an Authorization header.

    The request bypasses proxies, which cannot reach this machine's metadata service.
    """
    response = send("GET", url, headers, direct=True)
    if not isinstance(token := response.document().get("access_token"), str):
        raise CloudRequestFailed(f"{response.request}: the response has no token")
    return {"Authorization": f"Bearer {token}"}


def send(
    method: str, url: str, headers: Mapping[str, str], body: object = None, *, direct: bool = False
) -> Response:
    """Send an HTTP request and return the response if it is a success or a definitive 4xx.

    Raise ``CloudRequestFailed`` otherwise. With ``direct``, configured proxies are bypassed.
    """
    description = f"{method} {url.partition('?')[0]}"
    request = urllib.request.Request(url, method=method, headers=dict(headers))
    if body is not None:
        request.data = json.dumps(body).encode()
        request.add_header("Content-Type", "application/json")
    proxies = urllib.request.ProxyHandler({} if direct else None)
    try:
        try:
            opened = urllib.request.build_opener(proxies, _NoRedirects).open(
                request, timeout=TIMEOUT_S
            )
        except urllib.error.HTTPError as refused:
            opened = refused
        with opened:
            response = Response(description, opened.status, opened.read(MAX_BYTES))
    except (OSError, http.client.HTTPException) as error:
        raise CloudRequestFailed(f"{description}: {error}") from None
    if response.status in _RETRYABLE_STATUSES or response.status // 100 not in (2, 4):
        raise response.unanswered()
    return response


def _object_in(content: bytes) -> dict[str, Any] | None:
    try:
        document = json.loads(content)
    except ValueError:
        return None
    return document if isinstance(document, dict) else None
