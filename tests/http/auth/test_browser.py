"""A browser's sign-in at the identity provider, played by a plain client."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import urljoin

import pytest
from yarl import URL

from distroml.http.auth import browser
from distroml.http.auth.browser import BrowserSignIn
from distroml.http.auth.oidc import OidcVerifier
from tests.http.auth.tokens import found
from tests.http.node import Api, MemoryNode, Reply, served
from tests.security.provider import DISCOVERY, Provider, running_provider


@pytest.fixture
async def provider() -> AsyncIterator[Provider]:
    async with running_provider() as provider:
        yield provider


def trust(node: MemoryNode, provider: Provider, **changes: Any) -> None:
    found(node)
    settings = provider.settings(**changes)
    node.authenticator.browser_sign_in = BrowserSignIn(settings, OidcVerifier(settings))


async def visit(api: Api, **headers: str) -> tuple[dict[str, str], dict[str, str]]:
    """Go to the provider. Returns the query that it sends back, and the browser's headers."""
    begun = await api.call("POST", "/api/sign-in/begin", headers=headers)
    async with api.http.get(begun.json["url"], allow_redirects=False) as response:
        back = URL(response.headers["Location"])
    return dict(back.query), headers | {"Cookie": begun.headers["Set-Cookie"].partition(";")[0]}


async def finish(api: Api, body: dict[str, str], headers: dict[str, str]) -> Reply:
    return await api.call("POST", "/api/sign-in/finish", json=body, headers=headers)


async def test_sign_in_finishes_on_another_node_behind_a_tls_proxy(
    api: Api, provider: Provider
) -> None:
    trust(api.node, provider)
    trust(other := MemoryNode(name="b"), provider)
    page = {"Origin": "https://ml.example", "Sec-Fetch-Site": "same-origin"}
    begun = await api.call("POST", "/api/sign-in/begin", headers=page)
    query = URL(begun.json["url"]).query
    assert query["redirect_uri"] == "https://ml.example/api/sign-in/callback"
    assert query["code_challenge_method"] == "S256"
    async with served(other) as second:
        reply = await finish(second, *await visit(api, **page))
    assert reply.json["roles"] == {"default": "submit"}
    assert "Secure" in begun.headers["Set-Cookie"]
    assert "Secure" in reply.headers["Set-Cookie"]
    [record] = other.state().audit.latest
    assert (record.action, record.who) == ("open-session", "researcher")
    assert provider.count(DISCOVERY) == 3  # once by each node, and once for the keys


async def test_the_callback_leads_only_to_the_dashboard(api: Api) -> None:
    query = {"code": "a&b", "state": "//elsewhere.example\r\n", "session_state": "x"}
    reply = await api.get("/api/sign-in/callback", params=query, allow_redirects=False)
    page = "#/sign-in?state=%2F%2Felsewhere.example%0D%0A&code=a%26b"
    for root in ("https://ml.example/", "https://ml.example/ml/dash/"):
        assert urljoin(f"{root}api/sign-in/callback", reply.headers["Location"]) == root + page


async def test_a_prefix_changes_only_the_path_of_the_redirect_uri(
    api: Api, provider: Provider
) -> None:
    trust(api.node, provider)
    begun = await api.call("POST", "/api/sign-in/begin", params={"prefix": "/ml/v1.2"})
    redirect_uri = URL(begun.json["url"]).query["redirect_uri"]
    assert redirect_uri == f"{api.base}/ml/v1.2/api/sign-in/callback"
    for wrong in ("ml", ".example", "@a.example", "//a.example", "/ml/", "/ml?", "/ml#", "/ml\n"):
        reply = await api.call("POST", "/api/sign-in/begin", params={"prefix": wrong})
        assert (reply.status, reply.json["field"]) == (400, "prefix"), wrong


async def test_a_response_counts_only_in_the_browser_that_began(
    api: Api, provider: Provider
) -> None:
    trust(api.node, provider)
    body, headers = await visit(api)
    for given, sent in (
        (body, {}),
        (body | {"state": body["state"][:-1] + "é"}, headers),
        (body | {"error": "call this number"}, (await visit(api))[1]),
    ):
        reply = await finish(api, given, sent)
        assert (reply.status, "did not begin in this browser" in reply.json["detail"]) == (
            401,
            True,
        )
    assert provider.count("/token") == 0


@pytest.mark.parametrize(
    ("fault", "status", "told"),
    [
        ({"nonce": "another"}, 401, "of another sign-in"),
        ({"polls": ["invalid_grant"]}, 401, "refused (invalid_grant)"),
        ({"browser_answer": {"error": "access_denied"}}, 401, "refused (access_denied)"),
        ({"id_token_at_first": False}, 401, "no ID token"),
        ({"claims": {"aud": "other"}}, 401, "for another service"),
        ({"claims": {"distroml_roles": ["guests"]}}, 403, "has guests; none of that gives a role"),
    ],
)
async def test_failures_are_explained_and_open_no_session(
    api: Api, provider: Provider, fault: dict[str, Any], status: int, told: str
) -> None:
    trust(api.node, provider)
    vars(provider).update(fault)
    reply = await finish(api, *await visit(api))
    assert reply.status == status
    assert told in reply.json["detail"]
    assert not api.node.state().accounts.sessions


@pytest.mark.parametrize(
    ("changes", "lasts_s"),
    [({}, 3600), ({"audience": "api", "public_client_secret": "s", "session_s": 86_400}, 86_400)],
)
async def test_a_session_lasts_as_long_as_the_token_or_as_is_set(
    api: Api, provider: Provider, changes: dict[str, Any], lasts_s: int
) -> None:
    provider.google_secret = changes.get("public_client_secret", "")
    trust(api.node, provider, **changes)
    assert (await finish(api, *await visit(api))).status == 200
    [session] = api.node.state().accounts.sessions.values()
    assert session.expires_at == pytest.approx(time.time() + lasts_s, abs=300)


async def test_a_page_without_tls_is_not_offered_and_requests_are_limited(
    api: Api, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    trust(api.node, provider)
    provider.discovery["authorization_endpoint"] = "javascript:alert(1)"
    with monkeypatch.context() as patch:
        patch.setattr(browser, "MAX_REQUESTS", 0)
        assert (await api.call("POST", "/api/sign-in/begin")).status == 429
    assert "does not offer" in (await api.call("POST", "/api/sign-in/begin")).json["detail"]
