"""A server that takes notifications."""

import asyncio
import contextlib

from aiohttp import web
from aiohttp.test_utils import RawTestServer


class Receiver:
    def __init__(self):
        self.status, self.headers = 204, {}
        self.heard = []
        """Body, headers and the answered status of each request."""
        self.may_answer = asyncio.Event()
        self.may_answer.set()

    async def take(self, request):
        body, status = await request.read(), self.status
        self.heard.append((body, dict(request.headers), status))
        await self.may_answer.wait()
        return web.Response(status=status, headers=self.headers)


@contextlib.asynccontextmanager
async def receiving():
    receiver = Receiver()
    async with RawTestServer(receiver.take, host="127.0.0.1") as server:
        receiver.port = server.port
        receiver.address = f"127.0.0.1:{server.port}"
        receiver.url = f"http://{receiver.address}/hidden-path"
        try:
            yield receiver
        finally:
            receiver.may_answer.set()
