"""The base class and helpers shared by the client's mixins."""

from __future__ import annotations

import functools
import secrets
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Concatenate, ParamSpec, TypedDict, TypeVar, cast
from urllib.parse import quote

from distroml.client.transport.session import Params, Transport

LONG_TIMEOUT_S = 4 * 3600.0
"""Timeout for long transfers, such as of whole checkpoints. An unresponsive node is abandoned much earlier."""

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Response = TypeVar("_Response", bound=Mapping[str, object])


class NoContent(TypedDict):
    """The empty dictionary that stands for a response without a body."""


class Calls:
    """Base class of the mixins that make up ``AsyncClient``."""

    _transport: Transport

    async def _call(
        self,
        method: str,
        path: str,
        *,
        params: Params | None = None,
        body: bytes | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> _Response:
        """Send a request, and cast the response to the type that the caller declares.

        ``key`` is the idempotency key of a write. The response is not validated, because nodes may be older or newer
        than the client.
        """
        response = await self._transport.call(
            method, path, params=params, body=body, key=key, timeout_s=timeout_s
        )
        return cast(_Response, response)


async def document_at(client: Calls, path: str) -> dict[str, Any]:
    """Return the answer to a GET request whose path already has its query, as the requests of a record do."""
    return await client._transport.call("GET", path)


def blocking(
    method: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Any, _P], _T]:
    """Wrap an ``AsyncClient`` method as a synchronous method of ``Client``."""

    @functools.wraps(method)
    def wait(client: Any, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        result: _T = client._run(method(client._client, *args, **kwargs))
        return result

    return wait


def job_path(job_id: str, *parts: str) -> str:
    """Return the URL path of a job, or of its subresource ``parts``."""
    return "/".join(("/api/jobs", quote(job_id, safe=""), *parts))


def new_key() -> str:
    """Generate a random ``Idempotency-Key``."""
    return secrets.token_hex(16)
