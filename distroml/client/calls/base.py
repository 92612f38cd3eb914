"""What the methods of all nouns share, and how a blocking method is made of an asynchronous one."""

from __future__ import annotations

import functools
import secrets
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Concatenate, ParamSpec, TypedDict, TypeVar, cast
from urllib.parse import quote

from distroml.client.transport.session import Params, Transport

LONG_TIMEOUT_S = 4 * 3600.0
"""Timeout of calls that read whole checkpoints; a silent node is abandoned much earlier."""

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Response = TypeVar("_Response", bound=Mapping[str, object])


class NoContent(TypedDict):
    """The empty dictionary that stands for a response without a body."""


class Calls:
    """A part of ``AsyncClient``."""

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
        """``Transport.call`` with the type that the caller declares. It is not validated: nodes may be older or newer."""
        response = await self._transport.call(
            method, path, params=params, body=body, key=key, timeout_s=timeout_s
        )
        return cast(_Response, response)


def blocking(
    method: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Any, _P], _T]:
    """The method of ``Client`` that waits for ``method`` of its ``AsyncClient``."""

    @functools.wraps(method)
    def wait(client: Any, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        result: _T = client._run(method(client._client, *args, **kwargs))
        return result

    return wait


def job_path(job_id: str, *parts: str) -> str:
    """The path of a job, or of something of it."""
    return "/".join(("/api/jobs", quote(job_id, safe=""), *parts))


def new_key() -> str:
    """A fresh ``Idempotency-Key``."""
    return secrets.token_hex(16)
