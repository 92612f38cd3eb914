"""An administrator's client, which retries across nodes until it gets a definitive response."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any

from chaos.api import Answer, Api

PATIENCE_S = 90.0
TRY_TIMEOUT_S = 15.0
PAUSE_S = 0.25


class Refused(Exception):
    """The cluster rejected a request or failed to carry it out."""


class Admin:
    """A client that retries requests across nodes. ``urls`` returns the current node URLs by name."""

    def __init__(self, api: Api, urls: Callable[[], Mapping[str, str]]) -> None:
        self.api, self.urls = api, urls

    async def ask(self, method: str, path: str, body: Any = None, **params: Any) -> Answer:
        """Retry a request until its status is below 500 or ``PATIENCE_S`` passes, and return the last response."""
        key, ends_s = uuid.uuid4().hex, time.monotonic() + PATIENCE_S
        while True:
            for url in self.urls().values():
                response = await self.api.ask(
                    method, url, path, key=key, body=body, params=params, timeout_s=TRY_TIMEOUT_S
                )
                if (response.status or 500) < 500 or time.monotonic() > ends_s:
                    return response
            await asyncio.sleep(PAUSE_S)

    async def do(self, method: str, path: str, body: Any = None, **params: Any) -> Any:
        """Send a request and return the response body. Raise ``Refused`` if it fails."""
        response = await self.ask(method, path, body, **params)
        if not response.ok:
            raise Refused(f"{method} {path}: {response.error}")
        return response.body

    async def read(self, path: str, **params: Any) -> Any:
        """Read a document that reflects all acknowledged writes."""
        return await self.do("GET", path, consistency="linearizable", **params)
