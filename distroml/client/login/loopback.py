"""The loopback server that receives the identity provider's redirect from a local browser (RFC 8252)."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Mapping
from typing import Final

from aiohttp import web

from distroml.errors import ConfigError

STOP_LIMIT_S: Final = 1.0


@contextlib.asynccontextmanager
async def listening(
    port: int, state: str
) -> AsyncIterator[tuple[str, asyncio.Future[Mapping[str, str]]]]:
    """Run the redirect server, and yield its URI and a future for the provider's response.

    The future resolves to the query of the first request with the expected ``state``. Port 0 picks a free port.
    """
    response: asyncio.Future[Mapping[str, str]] = asyncio.get_running_loop().create_future()

    async def take(request: web.BaseRequest) -> web.Response:
        if request.query.get("state") != state or response.done():
            return web.Response(status=400, text="This is not the sign-in that DistroML waits for.")
        response.set_result(dict(request.query))
        return web.Response(text="You can close this page; your terminal shows the result.")

    runner = web.ServerRunner(web.Server(take, access_log=None), shutdown_timeout=STOP_LIMIT_S)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, "127.0.0.1", port).start()
        except OSError as error:
            why = os.strerror(error.errno or 0)
            raise ConfigError(f"Port {port} cannot be used: {why}. Give --port another.") from None
        # Use "localhost": Entra ID's portal does not accept an IP address without TLS.
        yield f"http://localhost:{runner.addresses[0][1]}", response
    finally:
        await runner.cleanup()
