"""What the client says of addresses at which no node answers as one."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
from aiohttp import web

from distroml.client import AsyncClient
from distroml.client.transport import failover
from distroml.client.transport.streams import data_of_events
from distroml.errors import DistroMLError
from distroml.security.certificates import make_authority, make_node
from tests.fake_nodes import fake_nodes, says


async def said_of(url: str) -> str:
    """After one attempt that has time enough: one that a deadline cuts short has no cause to tell."""
    async with AsyncClient(url) as client:
        with patch.object(failover, "MAX_ATTEMPTS", 1), pytest.raises(DistroMLError) as caught:
            await client.jobs()
    return caught.value.detail


@asynccontextmanager
async def server(answer: bytes, tls: ssl.SSLContext | None = None) -> AsyncIterator[str]:
    """``host:port`` of what reads something, says ``answer`` and hangs up."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(64)
        writer.write(answer)
        writer.close()

    listening = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
    host, port = listening.sockets[0].getsockname()
    try:
        yield f"{host}:{port}"
    finally:
        listening.close()


async def test_tls_with_a_plain_port() -> None:
    async with fake_nodes(says({})) as (node,):
        said = await said_of(node.url.replace("http:", "https:"))
        assert f"it speaks no TLS but plain HTTP: write {node.url})" in said


async def test_plain_http_with_a_port_that_wants_tls() -> None:
    alert = b"\x15\x03\x01\x00\x02\x02\x16"
    async with server(alert) as address:
        assert f"it speaks TLS: write https://{address})" in await said_of(f"http://{address}")


async def test_the_port_for_nodes() -> None:
    async with server(b"\x00\x00\x00\x07\x00refused") as address:
        assert "the port of the API is that of --http" in await said_of(f"http://{address}")


async def test_a_certificate_that_nobody_here_trusts(tmp_path: Path) -> None:
    make_authority(tmp_path, cluster="c", days=2, force=False)
    made, _ = make_node(tmp_path, name="a", hosts=["127.0.0.1"], days=2, force=False)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(made.certificate, made.private_key)
    async with server(b"", context) as address:
        said = await said_of(f"https://{address}")
    assert "its certificate is not trusted" in said
    assert said.endswith("or DISTROML_CA_FILE).")


@pytest.mark.parametrize("rest", ["", ":9000", "/proxied"])
def test_only_a_bare_host_gets_a_hint_at_the_port(rest: str) -> None:
    call = failover.Failover([f"https://gpu-a{rest}"], start=0, deadline=1, random=lambda: 0)
    call.next(0)
    call.failed("Connection refused", reached=False)
    assert call.error("GET /").detail.endswith(":8101.") == (not rest)


async def test_a_redirect_and_a_page_of_something_else() -> None:
    async def moved(_: web.Request) -> web.StreamResponse:
        raise web.HTTPMovedPermanently("https://gpu.example/")

    async def page(_: web.Request) -> web.StreamResponse:
        return web.Response(
            status=413,
            text="<html><title>413 Request Entity Too Large</title></html>",
            content_type="text/html",
            headers={"Server": "nginx/1.22.1"},
        )

    async with fake_nodes(moved, page) as (a, b):
        assert f"{a.url} redirects to 'https://gpu.example/'" in await said_of(a.url)
        said = await said_of(b.url)
    assert "from 'nginx/1.22.1' ('413 Request Entity Too Large')" in said
    assert "client_max_body_size" in said


async def test_an_answer_that_broke_off_is_asked_for_elsewhere() -> None:
    """Where a proxy speaks HTTP/1.0 with a node that dies, the spaces that it had sent look like a whole answer."""

    async def spaces(_: web.Request) -> web.StreamResponse:
        return web.Response(text="   ", headers={"X-DistroML-Node": "a"})

    async with (
        fake_nodes(spaces, says({"jobs": []})) as (a, b),
        AsyncClient([a.url, b.url]) as client,
    ):
        assert await client.jobs() == {"jobs": []}


async def test_events_come_whole_however_they_are_cut() -> None:
    text = b'retry: 1\n\nevent: log\nid: c1\ndata: {"a":1}\n\n:\n\ndata: {"b":2}\n\ndata: {"cut'
    for size in (1, 7, len(text)):

        async def chunks(size: int = size) -> AsyncIterator[bytes]:
            for start in range(0, len(text), size):
                yield text[start : start + size]

        assert [data async for data in data_of_events(chunks())] == [b'{"a":1}', b'{"b":2}']
