"""Accounts on three real nodes that are killed."""

from __future__ import annotations

import os
from pathlib import Path

import aiohttp
import pytest

from distroml.client import AsyncClient, Json
from distroml.errors import Unauthorized
from distroml.local_cluster import LocalCluster, LocalNode
from distroml.security import tokens
from tests.http.auth.tokens import bearer, id_of

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0


def client_of(node: LocalNode, token: str) -> AsyncClient:
    return AsyncClient(node.url, token=token, timeout_s=TIMEOUT_S)


async def name_at(node: LocalNode, token: str) -> str:
    async with client_of(node, token) as client:
        return str((await client.whoami())["name"])


async def get(node: LocalNode, path: str, token: str = "") -> tuple[int, Json]:
    """One try; the status is 0 if the node does not listen yet."""
    try:
        async with aiohttp.request(
            "GET", node.url + path, headers=bearer(token) if token else {}
        ) as reply:
            return reply.status, await reply.json() if "json" in reply.content_type else {}
    except aiohttp.ClientConnectionError:
        return 0, {}


async def first_token(cluster: LocalCluster) -> Path:
    async def files() -> list[Path]:
        return list(cluster.directory.glob("*/admin-token*"))

    found: list[Path] = await cluster.until(
        files, lambda paths: [path.name for path in paths] == ["admin-token"], "one first token"
    )
    return found[0]


async def revoke_while_the_leader_is_dead(cluster: LocalCluster, admin: str) -> str:
    async with client_of(cluster.nodes["a"], admin) as client:
        token: str = (await client.create_token("ci", {"default": "submit"}))["token"]
        assert [await name_at(node, token) for node in cluster.nodes.values()] == ["ci"] * 3
        await cluster.until(
            client.tokens, lambda page: page["tokens"][0]["last_used_at"], "its use"
        )
        leader = (await cluster.until(client.leader, lambda one: one["leader"], "a leader"))[
            "leader"
        ]
    cluster.nodes[leader].kill()
    survivors = [node for node in cluster.nodes.values() if node.running]
    async with client_of(survivors[0], admin) as client:
        unconfirmed = (await client.revoke_token(id_of(token)))["unconfirmed_nodes"]
    assert leader in unconfirmed
    for node in survivors:
        if node.name not in unconfirmed:
            with pytest.raises(Unauthorized, match="revoked"):
                await name_at(node, token)
    return token


async def test_from_the_founding_to_the_way_back_in(tmp_path: Path) -> None:
    rescue, rescue_file = tokens.new_token(), tmp_path / "rescue"
    rescue_file.touch(0o600)
    rescue_file.write_text(rescue)
    async with LocalCluster(tmp_path, slots=0, environ={"DISTROML_AUTH": "true"}) as cluster:
        nodes = a, b, c = list(cluster.nodes.values())
        first_file = await first_token(cluster)
        admin = first_file.read_text().strip()
        revoked = await revoke_while_the_leader_is_dead(cluster, admin)
        for node in nodes:
            node.kill()

        a.start(os.environ)  # without the setting, and alone it cannot catch up
        status, _ = await cluster.until(
            lambda: get(a, "/metrics"), any, "a to listen", timeout_s=TIMEOUT_S
        )
        assert status == 401
        assert (await get(a, "/metrics", revoked))[0] == 503

        b.start(os.environ | {"DISTROML_ADMIN_TOKEN_FILE": str(rescue_file)})
        c.start(os.environ)
        await cluster.wait_ready()
        await cluster.until(lambda: name_at(b, rescue), bool, "the new admin token to work")
        for node in nodes:
            with pytest.raises(Unauthorized, match="revoked"):
                await name_at(node, revoked)
        async with client_of(a, rescue) as at_a, client_of(c, rescue) as at_c:
            trail = await at_a.audit(target=id_of(revoked))
            assert await at_c.audit(target=id_of(revoked)) == trail
            assert {row["action"] for row in trail["records"]} == {"create-token", "revoke-token"}
            assert len((await at_a.tokens())["tokens"]) == 2

    logs = "".join(node.log_path.read_text() for node in nodes)
    assert str(first_file) in logs
    assert '"action":"revoke-token"' in logs
    assert not any(token[-48:] in logs for token in (admin, revoked, rescue))
