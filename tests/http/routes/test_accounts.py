"""The routes of tokens, sessions and the audit trail."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

from distroml.client import AsyncClient
from distroml.consensus.state import encode_state
from distroml.errors import OutcomeUnknown
from distroml.http.auth.authenticator import Authenticator
from distroml.http.routes import tokens as routes
from distroml.model.accounts import Caller
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.reports import NodeReport
from tests.http.auth.tokens import bearer, found, id_of, make_token
from tests.http.callers import add_project
from tests.http.node import WAIT_S, Api, MemoryNode, Observed, Reply, served, until

CI = {"name": "ci", "roles": {"vision": "submit"}}


@pytest.fixture
def admin(node: MemoryNode) -> dict[str, str]:
    add_project(node, "vision")
    add_project(node, "speech")
    return bearer(found(node))


async def create(api: Api, headers: dict[str, str], **fields: Any) -> Reply:
    return await api.call("POST", "/api/tokens", json=CI | fields, headers=headers)


async def revoke(api: Api, headers: dict[str, str], token: str) -> Reply:
    return await api.call("DELETE", f"/api/tokens/{id_of(token)}", headers=headers)


async def sign_in(api: Api, headers: dict[str, str]) -> dict[str, str]:
    reply = await api.call("POST", "/api/session", headers=headers)
    return {"Cookie": reply.headers["Set-Cookie"].partition(";")[0]}


class TestTokens:
    async def test_the_secret_is_shown_once(self, api: Api, admin: dict[str, str]) -> None:
        keyed = admin | {"Idempotency-Key": "k"}
        token = (await create(api, keyed)).json["token"]
        assert (await api.get("/api/whoami", headers=bearer(token))).json["roles"] == CI["roles"]
        again = await create(api, keyed)
        assert (again.status, again.json["token_id"]) == (409, id_of(token))
        listed = await api.get("/api/tokens", headers=admin)
        assert [row["name"] for row in listed.json["tokens"]] == ["ci", "admin"]
        assert token[-48:].encode() not in listed.body + again.body + encode_state(api.node.state())

    @pytest.mark.integration
    async def test_the_client_gets_its_token_although_an_answer_is_lost(
        self, api: Api, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def lose_the_first(command: AnyCommand, timeout_s: float) -> Outcome:
            if (outcome := api.node.apply(command)).replayed:
                return outcome
            raise OutcomeUnknown("the leader died")

        monkeypatch.setattr(api.node, "propose", lose_the_first)
        async with AsyncClient(api.base, token=found(api.node)) as client:
            made = await client.create_token("ci", {"default": "read"})
            assert len((await client.tokens())["tokens"]) == 2
        assert (await api.get("/api/whoami", headers=bearer(made["token"]))).json["name"] == "ci"

    @pytest.mark.parametrize(
        "wrong",
        [{"name": "a b"}, {"roles": {}}, {"roles": {"*": "root"}}, {"expires_in_s": 0}, {"ttl": 1}],
        ids=str,
    )
    async def test_bad_input_is_named(
        self, api: Api, admin: dict[str, str], wrong: dict[str, Any]
    ) -> None:
        reply = await create(api, admin, **wrong)
        assert reply.status == 400
        assert reply.json["field"].startswith(*wrong)

    async def test_an_open_cluster_says_how_to_get_accounts(self, api: Api) -> None:
        reply = await create(api, {})
        assert reply.status == 409
        assert "--auth" in reply.json["detail"]

    @pytest.mark.usefixtures("admin")
    async def test_a_projects_admin_grants_no_more_than_they_hold(self, api: Api) -> None:
        roles = {"vision": "admin", "default": "submit"}
        lead = bearer(make_token(api.node, roles, expires_at=time.time() + 3600))
        for project, status in {"*": 403, "default": 403, "speech": 404, "unknown": 404}.items():
            reply = await create(api, lead, roles={"vision": "read", project: "read"})
            assert reply.status == status, project
        assert (await create(api, lead, expires_in_s=7200)).status == 403
        own = (await api.get("/api/whoami", headers=lead)).json
        assert (await create(api, lead)).json["expires_at"] == own["expires_at"]

    @pytest.mark.usefixtures("admin")
    async def test_a_projects_admin_sees_no_token_that_opens_more(self, api: Api) -> None:
        lead = bearer(make_token(api.node, {"vision": "admin"}, "lead"))
        inside = make_token(api.node, {"vision": "read"}, "inside")
        across = make_token(api.node, {"vision": "read", "speech": "read"})
        assert (await revoke(api, lead, across)).status == 404
        assert (await revoke(api, lead, inside)).json["status"] == "revoked"
        for query, names in {"": ["lead"], "?all=true": ["inside", "lead"]}.items():
            rows = (await api.get(f"/api/tokens{query}", headers=lead)).json["tokens"]
            assert [row["name"] for row in rows] == names

    async def test_a_revocation_waits_for_other_nodes_or_names_them(
        self, api: Api, admin: dict[str, str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        node, token = api.node, make_token(api.node, {"vision": "read"})
        node.register("b")
        monkeypatch.setattr(routes, "CONFIRM_WAIT_S", 0)
        assert (await revoke(api, admin, token)).json["unconfirmed_nodes"] == ["b"]
        monkeypatch.setattr(routes, "CONFIRM_WAIT_S", WAIT_S)
        index = node.state().index + 1
        again = asyncio.create_task(revoke(api, admin, token))
        await until(lambda: node.state().index == index, "it is applied here")
        report = NodeReport(node="b", incarnation=1, sequence=1, at=0, slots=0, applied_index=index)
        node.reports["b"] = Observed(report)
        assert (await again).json["unconfirmed_nodes"] == []


class TestSessions:
    async def test_the_cookie_is_guarded(self, api: Api, admin: dict[str, str]) -> None:
        cookie = (await api.call("POST", "/api/session", headers=admin)).headers["Set-Cookie"]
        assert "HttpOnly" in cookie
        assert "SameSite=Strict" in cookie
        assert "Secure" not in cookie
        assert admin["Authorization"][-48:] not in cookie
        proxied = admin | {"Origin": "https://train.example", "Sec-Fetch-Site": "same-origin"}
        assert (
            "Secure"
            in (await api.call("POST", "/api/session", headers=proxied)).headers["Set-Cookie"]
        )

    async def test_session_expires(
        self, api: Api, admin: dict[str, str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("distroml.http.routes.session.SESSION_S", -1)
        reply = await api.get("/api/jobs", headers=await sign_in(api, admin))
        assert "expired" in reply.json["detail"]

    async def test_session_can_represent_a_user_of_the_identity_provider(
        self, node: MemoryNode
    ) -> None:
        async def verify(jwt: str) -> Caller:
            return Caller(name=jwt, subject="oidc:1", expires_at=time.time() + 3600)

        found(node)
        node.authenticator = Authenticator(node, verify_jwt=verify)
        async with served(node) as api:
            cookie = await sign_in(api, bearer("researcher"))
            assert (await api.get("/api/whoami", headers=cookie)).json["name"] == "researcher"
            await api.call("DELETE", "/api/session", headers=cookie)
        (record,) = node.state().audit.latest
        assert (record.action, record.who) == ("close-session", "researcher")

    async def test_signing_out_ends_that_session_only(
        self, api: Api, admin: dict[str, str]
    ) -> None:
        one, other = await sign_in(api, admin), await sign_in(api, admin)
        for _ in range(2):
            assert (await api.call("DELETE", "/api/session", headers=one)).status == 204
        assert (await api.get("/api/jobs", headers=one)).status == 401
        assert (await api.get("/api/session", headers=one)).json["caller"] is None
        assert (await api.get("/api/session", headers=other)).json["caller"]["name"] == "admin"

    async def test_revoking_a_token_ends_its_session_and_stream(
        self, api: Api, admin: dict[str, str]
    ) -> None:
        token = make_token(api.node, {"default": "read"})
        cookie = await sign_in(api, bearer(token))
        assert (await api.call("POST", "/api/session", headers=cookie)).status == 403
        url = f"{api.base}/api/jobs/{api.node.submit()}/events"
        async with asyncio.timeout(WAIT_S), api.http.get(url, headers=cookie) as stream:
            assert stream.status == 200
            await revoke(api, admin, token)
            await stream.read()
        assert (await api.get("/api/jobs", headers=cookie)).status == 401


class TestAudit:
    async def test_pages_and_filters(self, api: Api, admin: dict[str, str]) -> None:
        async def targets(**params: str) -> list[str]:
            page = (await api.get("/api/audit?limit=2", params=params, headers=admin)).json
            rest = (
                await targets(**params, cursor=page["next_cursor"]) if page["next_cursor"] else []
            )
            return [row["target"] for row in page["records"]] + rest

        made = [(await create(api, admin)).json["token_id"] for _ in range(3)][::-1]
        own = admin["Authorization"].split()[1]
        assert (await revoke(api, admin, own)).status == 409
        assert await targets(who="admin") == await targets(who=id_of(own)) == [id_of(own), *made]
        assert await targets(project="vision") == await targets(action="create-token") == made
        assert await targets(outcome="refused") == await targets(target=id_of(own)) == [id_of(own)]
        assert await targets(who="ci") == await targets(since="2999-01-01T00:00:00Z") == []

    async def test_a_projects_admin_reads_only_its_records(
        self, api: Api, admin: dict[str, str]
    ) -> None:
        for projects in (["vision"], ["speech"], ["vision", "speech"], ["*"]):
            await create(api, admin, roles=dict.fromkeys(projects, "read"))
        lead = bearer(make_token(api.node, {"vision": "admin", "*": "read"}))
        (row,) = (await api.get("/api/audit", headers=lead)).json["records"]
        assert (row["who"], row["address"], row["project"]) == ("admin", "127.0.0.1", "vision")

    async def test_a_transfer_of_leadership_is_recorded_but_does_not_depend_on_that(
        self, api: Api, admin: dict[str, str], caplog: pytest.LogCaptureFixture
    ) -> None:
        for fault in (None, OutcomeUnknown("the leader died")):
            api.node.fault = fault
            assert (await api.call("POST", "/api/cluster/leader", headers=admin)).status == 200
        (row,) = (await api.get("/api/audit", headers=admin)).json["records"]
        assert (row["who"], row["action"], row["target"]) == ("admin", "transfer-leadership", "b")
        assert "admin handed leadership to b" in caplog.text
