"""The address that ``distroml-run`` prints signs in its own user, and nobody else."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

import pytest

from distroml.common.host.isolation.tcp_peers import user_at
from distroml.http.server.limits import HttpSettings
from distroml.security import tickets, tokens
from tests.http.auth.tokens import bearer, found
from tests.http.node import Api, MemoryNode, Reply, served

OTHER_USER = 54_321


@pytest.fixture
async def private() -> AsyncIterator[Api]:
    async with served(MemoryNode(HttpSettings(launcher_host="gpu7"))) as api:
        yield api


def ticket_of(token: str) -> str:
    return tickets.ticket_of(tokens.hash_of(token))


async def trade(api: Api, ticket: str, **headers: str) -> Reply:
    return await api.call("POST", "/api/session/ticket", json={"ticket": ticket}, headers=headers)


def cookie_of(reply: Reply) -> str:
    return reply.headers["Set-Cookie"].partition(";")[0]


async def status_for_other_user(api: Api, request: str, header: str, body: str = "") -> int:
    """A socket belongs to the user who created it."""
    os.seteuid(OTHER_USER)
    try:
        connection = socket.socket()
    finally:
        os.seteuid(0)
    connection.connect(("127.0.0.1", urlsplit(api.base).port))
    reader, writer = await asyncio.open_connection(sock=connection)
    head = f"{request} HTTP/1.1\r\nHost: 127.0.0.1\r\n{header}\r\nContent-Length: {len(body)}"
    writer.write(f"{head}\r\n\r\n{body}".encode())
    status = int((await reader.readline()).split()[1])
    writer.close()
    return status


async def test_the_own_user_trades_the_ticket_for_a_session(private: Api) -> None:
    cookie = cookie_of(await trade(private, ticket_of(found(private.node))))
    assert (await private.get("/api/jobs", headers={"Cookie": cookie})).status == 200


async def test_the_own_user_needs_the_ticket_and_the_own_origin(private: Api) -> None:
    ticket = ticket_of(found(private.node))
    assert (await trade(private, ticket_of(tokens.new_token()))).status == 401
    assert (await trade(private, ticket, Origin="http://127.0.0.1:1")).status == 403
    assert (await trade(private, ticket, Host="rebound.example")).status == 421
    assert not private.node.state().accounts.sessions


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
async def test_another_user_has_no_use_for_the_ticket_or_its_session(private: Api) -> None:
    token = found(private.node)
    body, as_json = f'{{"ticket": "{ticket_of(token)}"}}', "Content-Type: application/json"
    assert await status_for_other_user(private, "POST /api/session/ticket", as_json, body) == 401
    cookie = cookie_of(await trade(private, ticket_of(token)))
    for header, status in [
        (f"Cookie: {cookie}", 401),
        (f"Cookie: {cookie.replace('=own-', '=')}", 401),
        (f"Authorization: Bearer {token}", 200),
    ]:
        assert await status_for_other_user(private, "GET /api/jobs", header) == status


async def test_the_api_responds_below_the_ticket_and_still_needs_the_token(private: Api) -> None:
    token = found(private.node)
    address = f"/{ticket_of(token)}"
    assert (await private.get(address)).headers["Content-Type"].startswith("text/html")
    assert (await private.get(f"{address}/api/jobs")).status == 401
    assert (await private.get(f"{address}/api/jobs", headers=bearer(token))).status == 200


async def test_a_cluster_knows_no_tickets(api: Api) -> None:
    ticket = ticket_of(found(api.node))
    assert (await trade(api, ticket)).status == 409
    assert (await api.get(f"/{ticket}")).status == 404


def test_a_closed_connection_has_no_user() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        own = server.getsockname()
        with socket.create_connection(own) as client:
            peer = client.getsockname()
            assert user_at(peer, own) == os.geteuid()
        assert user_at(peer, own) is None
