"""An HTTP client for the Hugging Face Hub and the hosts that it redirects to. Only the Hub receives the token.

It honors huggingface_hub's environment variables but does not fetch data with that library, which reads the variables
only at import, sleeps through rate limits silently, and queries the Hub again for every range of a file.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final
from urllib.request import getproxies, proxy_bypass

import aiohttp
from yarl import URL

from distroml.errors import DataAway, InvalidDataset
from distroml.runtime.datasets.stores.hub import responses
from distroml.runtime.datasets.stores.hub.renewal import renew
from distroml.runtime.datasets.stores.hub.responses import Response
from distroml.runtime.storage.stores.loop_thread import urgent_loop_thread
from distroml.runtime.storage.stores.retrying import attempt_timeout_s

DEFAULT_ENDPOINT: Final = "https://huggingface.co"
SILENCE_S = 10.0
"""The time without data from the server after which an attempt times out."""
ATTEMPTS = 3
"""The number of attempts before the error reaches the caller, which decides how long to retry."""
FIRST_PAUSE_S = 0.2
MAX_REDIRECTS = 8
MAX_BODY_BYTES = 2**25
"""Limit on a response that is not a range, such as a page of a listing."""

_held_until_s: dict[tuple[URL, bool], float] = {}
"""The end of the current rate limit, by (host, is API request), since the API and files are limited separately."""


class RateLimited(DataAway):
    def __init__(self, detail: str, wait_s: float = 0.0) -> None:
        super().__init__(detail)
        self.wait_s = wait_s


class HubClient:
    """A blocking, thread-safe client for the Hugging Face Hub.

    Raises:
        InvalidDataset: ``HF_ENDPOINT`` is invalid.
    """

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._environ = environ
        self.endpoint = _endpoint(environ)

    def token(self) -> str:
        """Return the access token, or an empty string. It is read on every call, so a new token applies at once."""
        token = _given_token(self._environ) or _saved_token(self._environ)
        if not (token.isascii() and token.isprintable()):
            raise InvalidDataset(
                "The token for Hugging Face contains invalid characters. Correct HF_TOKEN, or its file."
            )
        return token

    def is_hub(self, url: URL) -> bool:
        return _origin(url) == _origin(self.endpoint)

    def follow(self, method: str, url: URL, **options: Any) -> Response:
        """Send a request like ``request``, and follow its redirects."""
        for _ in range(MAX_REDIRECTS):
            response = self.request(method, url, **options)
            if (location := response.location) is None:
                return response
            url = location
        raise InvalidDataset(f"{self.endpoint} redirects too many times. Check HF_ENDPOINT.")

    def request(
        self,
        method: str,
        url: URL,
        *,
        headers: Mapping[str, str] | None = None,
        form: Mapping[str, str] | None = None,
        size_bytes: int = 0,
    ) -> Response:
        """Send a request, retrying transient failures, and return the response without following redirects.

        Args:
            size_bytes: the size of the requested range, which scales the timeout and the response size limit.

        Raises:
            DataAway: all attempts failed, or the host is limiting the request rate.
        """
        host = url.origin()
        limit = host, url.path.startswith(f"{self.endpoint.path.rstrip('/')}/api/datasets/")
        headers = {"Accept-Encoding": "identity", "User-Agent": "distroml", **(headers or {})}
        for attempt in itertools.count(1):
            if token := self.token() if self.is_hub(url) else "":
                headers["Authorization"] = f"Bearer {token}"
            if (left_s := _held_until_s.get(limit, 0.0) - time.monotonic()) > 0:
                more = "" if self.token() else " With HF_TOKEN it allows more."
                message = (
                    f"{host} limits the rate of requests (HTTP 429), for {left_s:.0f} s more.{more}"
                )
                raise RateLimited(message, left_s)
            try:
                response = urgent_loop_thread().run(_send(method, url, headers, form, size_bytes))
            except aiohttp.ClientConnectorCertificateError:
                raise InvalidDataset(
                    f"The certificate of {host} is not trusted. SSL_CERT_FILE may name its authority."
                ) from None
            except (aiohttp.ClientError, OSError) as error:  # its text may hold a signed address
                why = type(error).__name__
            else:
                if response.status == 401 and self.is_hub(url) and self._has_newer_than(token):
                    why = "its token has expired"
                elif not response.is_transient:
                    return response
                else:
                    why = f"HTTP {response.status}"
                if response.status == 429:
                    wait_s = responses.wait_s(response, time.time())
                    _held_until_s[limit] = time.monotonic() + wait_s
                    continue
            if attempt >= ATTEMPTS:
                break
            time.sleep(FIRST_PAUSE_S * attempt)
        raise DataAway(f"{host} cannot be reached, or fails ({why}). Tried {ATTEMPTS} times.")

    def _has_newer_than(self, refused: str) -> bool:
        """Try to renew the saved token after the Hub rejected ``refused``; return whether the token now differs."""
        if not _given_token(self._environ):
            renew(_token_file(self._environ), self._environ)
        return self.token() != refused


async def _send(
    method: str, url: URL, headers: dict[str, str], form: Mapping[str, str] | None, size_bytes: int
) -> Response:
    session = await urgent_loop_thread().client(__name__, _session)
    most_bytes = max(size_bytes, MAX_BODY_BYTES)
    timeout = aiohttp.ClientTimeout(
        total=attempt_timeout_s(size_bytes), sock_connect=SILENCE_S, sock_read=SILENCE_S
    )
    # Resolve the proxy here: with trust_env, aiohttp would also send credentials from .netrc.
    proxy = None if proxy_bypass(url.host_port_subcomponent or "") else getproxies().get(url.scheme)
    async with session.request(
        method,
        url,
        headers=headers,
        data=form,
        timeout=timeout,
        allow_redirects=False,
        proxy=proxy if proxy is None or "://" in proxy else f"http://{proxy}",
    ) as reply:
        body = bytearray()
        async for piece in reply.content.iter_any():
            body += piece
            if len(body) > most_bytes:
                raise InvalidDataset(
                    f"{url.origin()} sends far more than was requested. A mirror of the hub has to serve ranges."
                )
        return Response(url, reply.status, reply.headers, bytes(body))


async def _session(stack: AsyncExitStack) -> aiohttp.ClientSession:
    session = aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar())
    return await stack.enter_async_context(session)


def _origin(url: URL) -> tuple[str, str | None, int | None]:
    return url.scheme, url.host, url.port


def _endpoint(environ: Mapping[str, str]) -> URL:
    try:
        url = URL((environ.get("HF_ENDPOINT", "").strip() or DEFAULT_ENDPOINT).rstrip("/"))
    except ValueError:
        url = URL()
    if url.scheme not in ("http", "https") or not url.host or url.user or url.password or url.query:
        raise InvalidDataset(
            f"HF_ENDPOINT must be the URL of a server without credentials, such as {DEFAULT_ENDPOINT}."
        )
    return url


def _given_token(environ: Mapping[str, str]) -> str:
    return (environ.get("HF_TOKEN") or environ.get("HUGGING_FACE_HUB_TOKEN") or "").strip()


def _token_file(environ: Mapping[str, str]) -> Path:
    home = environ.get("HF_HOME") or Path(
        environ.get("XDG_CACHE_HOME") or "~/.cache", "huggingface"
    )
    return Path(os.path.expanduser(environ.get("HF_TOKEN_PATH") or Path(home, "token")))


def _saved_token(environ: Mapping[str, str]) -> str:
    path = _token_file(environ)
    try:
        return path.read_text("utf-8-sig", errors="replace").strip()
    except OSError as error:
        # A service may be locked out of the home directory, and public repositories need no token.
        if not environ.get("HF_TOKEN_PATH"):
            return ""
        raise InvalidDataset(f"Cannot read HF_TOKEN_PATH, {path}: {error.strerror}.") from None
