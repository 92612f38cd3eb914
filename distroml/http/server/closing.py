"""Signals that close long-lived requests, such as streams, on shutdown or when credentials become invalid."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from aiohttp import web

from distroml.errors import DistroMLError
from distroml.model.accounts import Caller


class Closing(asyncio.Event):
    """An event that is set when a long-lived request must finish."""

    refusal: DistroMLError | None = None
    """The error that explains why the credentials are no longer accepted, or None if the node is stopping."""


class LongLivedRequests:
    """A registry of long-lived requests and their ``Closing`` events.

    A request is registered only when its handler asks for the event, so other requests have no overhead.

    Args:
        ended: returns once a caller's credentials are no longer accepted.
    """

    def __init__(self, ended: Callable[[Caller], Awaitable[DistroMLError]]) -> None:
        self._ended = ended
        self._open: dict[int, tuple[Closing, asyncio.Task[None]]] = {}
        """The event and the watcher task of each registered request, keyed by ``id(request)``."""
        self._stopped = False

    def closing(self, request: web.BaseRequest, caller: Caller) -> Closing:
        """Return the request's ``Closing`` event, and watch its caller's credentials until ``forget``."""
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
        """Signal all registered requests to finish, including any that register later."""
        self._stopped = True
        for closing, _ in self._open.values():
            closing.set()

    async def _watch(self, caller: Caller, closing: Closing) -> None:
        closing.refusal = await self._ended(caller)
        closing.set()
