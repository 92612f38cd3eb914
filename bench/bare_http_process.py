"""A minimal aiohttp server with one route and no access log, as the baseline for the cost of a request."""

from __future__ import annotations

import asyncio
import os

from aiohttp import web

from bench.players import take_orders


async def _health(request: web.Request) -> web.Response:
    return web.json_response({"status": "ok"})


async def _serve() -> tuple[int, int]:
    """Start the server and return the pid and port."""
    # Until it has freed a larger block, glibc maps new pages for each of asyncio's reads. A node is past that once it
    # has started, and this server must not look slower for being small.
    bytearray(4 * 1024 * 1024)
    app = web.Application()
    app.router.add_get("/health", _health)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    return os.getpid(), runner.addresses[0][1]


if __name__ == "__main__":
    asyncio.run(take_orders({"serve": _serve}))
