"""Tells requests that last, such as streams, to end: when the node stops, or their credentials cease to be valid."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from aiohttp import web

from distroml.errors import DistroMLError
from distroml.model.accounts import Caller


class Closing(asyncio.Event):
    """Set when one request has to end."""

    refusal: DistroMLError | None = None
    """Why its credentials are no longer accepted; None if it is the node that stops."""


class LastingRequests:
    """The requests whose handlers have asked when to end. The others cost nothing here.

    Args:
        ended: returns once a caller's credentials are no longer accepted.
    """

    def __init__(self, ended: Callable[[Caller], Awaitable[DistroMLError]]) -> None:
        self._ended = ended
        self._open: dict[int, tuple[Closing, asyncio.Task[None]]] = {}
        """By the identity of the request."""
        self._stopped = False

    def closing(self, request: web.BaseRequest, caller: Caller) -> Closing:
        """The event of a request, which is watched from now until ``forget``."""
        if id(request) not in self._open:
            closing = Closing()
            self._open[id(request)] = closing, asyncio.create_task(self._watch(caller, closing))
            if self._stopped:
                closing.set()
        return self._open[id(request)][0]

    def forget(self, request: web.BaseRequest) -> None:
        if watched := self._open.pop(id(request), None):
            watched[1].cancel()

    def stop(self) -> None:
        """End all of them, and those that are yet to ask."""
        self._stopped = True
        for closing, _ in self._open.values():
            closing.set()

    async def _watch(self, caller: Caller, closing: Closing) -> None:
        closing.refusal = await self._ended(caller)
        closing.set()
