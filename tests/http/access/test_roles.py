"""Every route, asked by every kind of caller."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import aiohttp
import msgspec
import pytest
from msgspec.structs import replace

from distroml.http.handling.table import Access
from distroml.http.routes.served import ROUTES
from distroml.http.server.limits import JSON_TYPE
from distroml.model import Job
from distroml.model.accounts import Caller, Role
from distroml.model.trees import Entry
from tests.http.access.rules import CALLERS, STATUSES
from tests.http.access.tenants import OWN_JOB, Tenants
from tests.http.auth.tokens import bearer, id_of, make_token
from tests.http.callers import headers_of
from tests.http.node import WAIT_S
from tests.runtime.checkpoint.shards import JOB


def test_each_route_has_a_rule() -> None:
    assert {route.name for route in ROUTES} == set(STATUSES), "see tests/http/access/rules.py"


@pytest.mark.integration
@pytest.mark.parametrize("caller", CALLERS)
async def test_each_route_returns_the_expected_status_for_each_caller(
    tenants: Tenants, caller: str
) -> None:
    wrong = {}
    for route in ROUTES:
        reply = await tenants.ask(route, caller)
        if reply.status != STATUSES[route.name][caller]:
            wrong[route.name] = (reply.status, reply.body[:300])
        if reply.status in (401, 403):
            assert tenants.left is tenants.node.state(), route.name
    assert wrong == {}


@pytest.mark.integration
async def test_a_role_in_one_project_does_not_count_in_another(tenants: Tenants) -> None:
    tenants.headers["both"] = headers_of(tenants.node, speech=Role.ADMIN, vision=Role.READ)
    for route in ROUTES:
        rule, reply = STATUSES[route.name], await tenants.ask(route, "both")
        if (rule["outsider"], rule["read"]) == (404, 403):
            assert reply.status in (403, 404), route.name
        assert tenants.left.jobs == tenants.node.state().jobs, route.name


async def test_the_role_counts_for_a_job_that_this_node_has_yet_to_hear_of(
    tenants: Tenants,
) -> None:
    node = tenants.node
    await tenants.api.get("/api/whoami", headers=tenants.headers["read"])  # which catches up too
    node.behind = lambda: "late" in node.state().jobs or node.submit("late", project="vision")
    reply = await tenants.api.call("DELETE", "/api/jobs/late", headers=tenants.headers["read"])
    assert (reply.status, node.job("late").terminal) == (403, False)


@pytest.mark.integration
async def test_answers_fit_their_own_schemas(tenants: Tenants) -> None:
    for route in ROUTES:
        reply = await tenants.ask(route, "root")
        for answer in route.responses:
            if (answer.status, answer.content_type) == (reply.status, JSON_TYPE) and answer.body:
                msgspec.json.decode(reply.body, type=answer.body)


@pytest.mark.integration
async def test_every_read_of_the_state_can_be_linearizable(tenants: Tenants) -> None:
    node = tenants.node
    without = replace(node.state().accounts, required=False)  # tokens need a leader themselves
    node.replica.state = replace(node.state(), accounts=without)
    for route in ROUTES:
        if route.tag == "archive":  # a copy that lags
            assert (await tenants.ask(route, "nobody", consistency="linearizable")).status == 400
        elif route.method == "GET" and route.access is not Access.PUBLIC and not route.probe:
            for consistency, barriers in (("local", 0), ("linearizable", 1)):
                node.barriers = 0
                reply = await tenants.ask(route, "nobody", consistency=consistency)
                assert (reply.status, node.barriers) == (200, barriers), route.name


async def test_a_refusal_says_which_credentials_to_send(tenants: Tenants) -> None:
    challenges = [
        (await tenants.api.get("/api/jobs", headers=headers)).headers["WWW-Authenticate"]
        for headers in ({}, bearer("wrong"))
    ]
    assert challenges == [
        'Bearer realm="distroml"',
        'Bearer realm="distroml", error="invalid_token"',
    ]


@pytest.mark.integration
@pytest.mark.parametrize("end", ["revoked", "expired"])
async def test_streams_end_with_their_token(tenants: Tenants, end: str) -> None:
    api, node, expires_at = tenants.api, tenants.node, time.time() + 3600
    token = make_token(node, {"vision": "read"}, expires_at=expires_at)
    url, headers = f"{api.base}/api/jobs/{JOB}", bearer(token)
    async with (
        asyncio.timeout(WAIT_S),
        api.http.ws_connect(f"{url}/stream", headers=headers) as socket,
        api.http.get(f"{url}/events", headers=headers) as events,
        api.http.get(f"{url}/logs/stream", headers=headers) as logs,
        api.http.get(
            f"{api.base}/api/jobs/{OWN_JOB}/events", headers=tenants.headers["outsider"]
        ) as other,
    ):
        if end == "revoked":
            await api.call("DELETE", f"/api/tokens/{id_of(token)}", headers=tenants.headers["root"])
        else:
            node.authenticator._clock = lambda: expires_at
        await asyncio.gather(events.read(), logs.read())
        while (message := await socket.receive()).type is aiohttp.WSMsgType.TEXT:
            pass
        assert message.data == aiohttp.WSCloseCode.POLICY_VIOLATION
        assert not other.content.is_eof()


async def test_a_download_ends_when_its_token_is_revoked(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    api, token = tenants.api, make_token(tenants.node, {"vision": "read"})

    async def contents(job: Job, entry: Entry) -> AsyncIterator[bytes]:
        yield b"x"
        await api.call("DELETE", f"/api/tokens/{id_of(token)}", headers=tenants.headers["root"])
        assert (await api.get("/api/jobs", headers=bearer(token))).status == 401
        yield b"x" * (entry.size_bytes - 1)

    monkeypatch.setattr(tenants.node.job_files, "contents", contents)
    with pytest.raises(aiohttp.ClientError):
        await api.get(f"/api/jobs/{JOB}/files/train.py", headers=bearer(token))


async def test_a_download_outlasts_a_token_of_the_identity_provider(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def verify(jwt: str) -> Caller:
        return Caller(name=jwt, subject="oidc:1", roles={"*": Role.READ}, expires_at=time.time())

    async def contents(job: Job, entry: Entry) -> AsyncIterator[bytes]:
        yield b"x"
        await tenants.api.get("/health")  # time to notice the expiry
        yield b"x" * (entry.size_bytes - 1)

    monkeypatch.setattr(tenants.node.authenticator, "_verify_jwt", verify)
    monkeypatch.setattr(tenants.node.job_files, "contents", contents)
    reply = await tenants.api.get(f"/api/jobs/{JOB}/files/train.py", headers=bearer("researcher"))
    assert (reply.status, len(reply.body)) == (200, int(reply.headers["Content-Length"]))
