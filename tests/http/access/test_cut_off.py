"""What a node with accounts answers while it reaches no majority."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest

from distroml.http.auth import authenticator, lease
from distroml.http.handling.table import Access, Route
from distroml.http.routes.served import ROUTES
from tests.http.access.tenants import Tenants
from tests.http.node import WAIT_S, Raft
from tests.runtime.checkpoint.shards import JOB

GUARDED = [route for route in ROUTES if route.access is not Access.PUBLIC]
ALWAYS = {
    "/metrics",
    "/api/whoami",
    "/api/cluster",
    "/api/cluster/nodes/{name}/history",
    *(
        f"/api/cluster/{noun}"
        for noun in ("nodes", "leader", "resources", "digest", "voters", "diagnosis")
    ),
}


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "RETRY_PAUSE_S", 0)
    monkeypatch.setattr(authenticator, "RENEW_AFTER_S", 0.01)


async def cut_off(tenants: Tenants, since_s: float) -> None:
    held = tenants.node.authenticator._lease
    assert await held.renew()
    tenants.node.raft_view = Raft(leader=None)
    held._confirmed_s -= since_s


async def answered(tenants: Tenants) -> list[Route]:
    return [route for route in GUARDED if (await tenants.ask(route, "root")).status != 503]


async def test_cut_off_node_shows_cluster_status_to_known_tokens(tenants: Tenants) -> None:
    await cut_off(tenants, since_s=60)
    routes = await answered(tenants)
    assert {(route.method, route.path) for route in routes} == {("GET", path) for path in ALWAYS}
    for route in routes:
        for_admins = route.access is Access.CLUSTER_ADMIN
        assert (await tenants.ask(route, "read")).status == (403 if for_admins else 200)
        assert (await tenants.ask(route, "root")).status == 200
        assert (await tenants.ask(route, "nobody")).status == 401
    assert (await tenants.api.get("/api/session", headers=tenants.headers["read"])).json["caller"]


@pytest.mark.integration
async def test_the_setting_prolongs_reads_and_nothing_else(tenants: Tenants) -> None:
    tenants.node.authenticator.stale_reads_s = 3600
    await cut_off(tenants, since_s=60)
    reads = [one for one in GUARDED if one.method == "GET" or one.path.endswith("/compare")]
    assert await answered(tenants) == reads


async def test_a_stream_is_sent_elsewhere_and_its_token_is_not_blamed(tenants: Tenants) -> None:
    url, headers = f"{tenants.api.base}/api/jobs/{JOB}/stream", tenants.headers["read"]
    async with asyncio.timeout(WAIT_S), tenants.api.http.ws_connect(url, headers=headers) as socket:
        await cut_off(tenants, since_s=60)
        while (message := await socket.receive()).type is aiohttp.WSMsgType.TEXT:
            pass
    assert message.data == aiohttp.WSCloseCode.GOING_AWAY
