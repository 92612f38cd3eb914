"""The middleware that adds the token and trace headers to every request, and raises on refusals."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from distroml.client.transport import causes
from distroml.client.transport.responses import document_of, error_from_problem, retry_after_s_of
from distroml.client.transport.target import SavedToken, Target
from distroml.client.transport.trace_headers import trace_headers
from distroml.errors import DistroMLError, TooManyRequests, Unauthorized

if TYPE_CHECKING:
    from aiohttp import ClientHandlerType, ClientMiddlewareType, ClientRequest, ClientResponse

MAX_REFUSAL_BYTES = 64 * 1024
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_REFUSALS = frozenset({401, 403, 429})


class Throttled(Exception):
    """A temporary refusal, such as HTTP 429, after which the request may be retried.

    A caller that gives up raises ``refusal`` instead.
    """

    def __init__(self, refusal: DistroMLError, retry_after_s: float) -> None:
        super().__init__(refusal.detail)
        self.refusal, self.retry_after_s = refusal, retry_after_s


def authorizing(target: Target) -> ClientMiddlewareType:
    """Return a middleware that authorizes requests, and raises on redirects and on 401, 403 and 429.

    Only a middleware can stop a WebSocket's redirect and read the body of its refusal.
    """

    async def authorize(request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
        token = await target.token.current() if target.token else None
        if token:
            target.check_confidential()
            request.headers["Authorization"] = f"Bearer {token}"
        request.headers.update(trace_headers(os.environ))
        response = await send(request)
        if response.status not in _REDIRECTS | _REFUSALS:
            return response
        async with response:
            error = await _refusal(response)
        if response.status == TooManyRequests.status:
            refusal = TooManyRequests(error.detail, field=error.field, **error.extra)
            raise Throttled(refusal, retry_after_s_of(response.headers))
        if isinstance(error, Unauthorized):
            error = Unauthorized(_explained(error, target, sent=bool(token)), **error.extra)
            if target.token and await target.token.current() not in (None, token):
                # The token expired during a long request, and a new one is available.
                raise Throttled(error, 0.0)
        raise error

    return authorize


async def _refusal(response: ClientResponse) -> DistroMLError:
    url = str(response.url.origin())
    if response.status in _REDIRECTS:
        return DistroMLError(causes.of_redirect(url, response.headers.get("Location", "")))
    raw = b""
    while chunk := await response.content.read(MAX_REFUSAL_BYTES - len(raw)):
        raw += chunk
    try:
        return error_from_problem(response.status, document_of(raw, response, url))
    except DistroMLError as error:  # a proxy responded
        return error


def _explained(error: Unauthorized, target: Target, *, sent: bool) -> str:
    """Return the message for a 401, adding where the token came from or why none was sent."""
    if sent and target.token:
        return f"{error.detail} The token was from {target.token.origin}."
    text = f"This cluster needs a token: run 'distroml login {','.join(target.urls)}', or set DISTROML_TOKEN."
    saved = target.token.file.read() if isinstance(target.token, SavedToken) else []
    if others := [",".join(login.urls) for login in saved if login.token]:
        text += f" A saved token is sent only to the URLs of its login: {'; '.join(others)}."
    return text
