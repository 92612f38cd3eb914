"""The device flow, the browser flow, and how a saved token is kept fresh."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import jwt
import pytest
from msgspec.structs import replace
from yarl import URL

from distroml.client.login import oidc
from distroml.client.login.credentials_file import CredentialsFile, Login
from distroml.client.transport.target import SavedToken
from distroml.errors import Unauthorized, Unavailable
from tests.fake_nodes import says
from tests.security.provider import CLIENT_ID, Provider, running_provider


@pytest.fixture
async def provider() -> AsyncIterator[Provider]:
    async with running_provider() as provider:
        yield provider


@pytest.fixture(autouse=True)
def waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    waits: list[float] = []

    async def note(wait_s: float) -> None:
        waits.append(wait_s)

    monkeypatch.setattr(oidc, "sleep", note)
    return waits


async def sign_in(provider: Provider, audience: str = CLIENT_ID, **more: str) -> Login:
    options = {
        "issuer": provider.url,
        "client_id": CLIENT_ID,
        "audience": audience,
        "scopes": "openid offline_access",
        **more,
    }
    visits = []

    def show(url: str, code: str) -> None:
        assert url.startswith(provider.url)
        if not code:
            visits.append(asyncio.create_task(visit(url)))

    try:
        return await oidc.sign_in(Login(urls=("https://node",)), options, show)
    finally:
        await asyncio.gather(*visits)


async def visit(url: str) -> None:
    """As a browser, in which an older attempt comes back first."""
    async with aiohttp.ClientSession() as browser:
        stale = f"{URL(url).query['redirect_uri']}/?state=older&code=older"
        assert [(await browser.get(one)).status for one in (stale, url)] == [400, 200]


async def saved(provider: Provider, directory: Path, **times: float) -> SavedToken:
    login, file = await sign_in(provider), CredentialsFile(directory / "credentials.json")
    assert login.renewal
    async with file.editing() as logins:
        logins.append(replace(login, token="old", renewal=replace(login.renewal, **times)))
    provider.asked.clear()
    return SavedToken(file, login.urls)


@pytest.mark.parametrize("audience", [CLIENT_ID, "api"])
async def test_login_polls_at_the_providers_pace_and_gets_the_right_audience(
    provider: Provider, waits: list[float], audience: str
) -> None:
    provider.polls = ["authorization_pending", "slow_down", "authorization_pending"]
    login = await sign_in(provider, audience)
    assert waits == [1, 1, 6, 6]
    assert jwt.decode(login.token or "", options={"verify_signature": False})["aud"] == audience
    assert not login.is_due


@pytest.mark.parametrize(
    ("error", "said"),
    [
        ("access_denied", "access_denied.*--browser"),
        ("expired_token", "in time"),
        ("authorization_pending", "in time"),
    ],
)
async def test_a_code_that_is_not_confirmed(provider: Provider, error: str, said: str) -> None:
    provider.polls = [error] * 100
    with pytest.raises(Unauthorized, match=said):
        await sign_in(provider)


async def test_an_id_token_that_comes_only_with_a_refresh(provider: Provider) -> None:
    provider.id_token_at_first = False
    login = await sign_in(provider)
    assert jwt.decode(login.token or "", options={"verify_signature": False})["aud"] == CLIENT_ID


async def test_a_provider_without_either_flow(provider: Provider) -> None:
    provider.discovery = {"device_authorization_endpoint": None, "authorization_endpoint": None}
    with pytest.raises(Unauthorized, match="does not offer the device flow"):
        await sign_in(provider)


async def test_google_gets_its_secret_also_for_renewal(provider: Provider) -> None:
    provider.google_secret, provider.polls = "known-to-all", ["authorization_pending"]
    with pytest.raises(Unauthorized, match="set oidc_public_client_secret"):
        await sign_in(provider)
    login = await sign_in(provider, public_client_secret="known-to-all")
    renewal = (await oidc.renewed(login)).renewal
    assert renewal
    assert {renewal.refresh_token} == provider.refresh_tokens
    assert provider.count("/token") == 4


@pytest.mark.parametrize(("device_error", "visits"), [("", 0), ("unauthorized_client", 1)])
async def test_both_flows_satisfy_a_client_that_enforces_pkce(
    provider: Provider, device_error: str, visits: int
) -> None:
    provider.enforces_pkce, provider.device_error = True, device_error
    assert (await sign_in(provider)).renewal
    assert provider.count("/authorize") == visits


async def test_a_refusal_in_the_browser_is_told(provider: Provider) -> None:
    provider.discovery = {"device_authorization_endpoint": None}
    provider.browser_answer = {"error": "access_denied", "error_description": "not assigned"}
    with pytest.raises(Unauthorized, match="access_denied: not assigned"):
        await sign_in(provider)


async def test_many_at_once_use_the_refresh_token_once(provider: Provider, tmp_path: Path) -> None:
    source = await saved(provider, tmp_path, due_at=0, expires_at=0)
    (token,) = set(await asyncio.gather(*(source.current() for _ in range(5))))
    (login,) = source.file.read()
    assert login.token == token != "old"
    assert login.renewal
    assert {login.renewal.refresh_token} == provider.refresh_tokens
    assert provider.count("/token") == 1


async def test_a_valid_token_is_used_while_the_provider_is_away(
    provider: Provider, tmp_path: Path
) -> None:
    source = await saved(provider, tmp_path, due_at=0)
    provider.broken = says({}, 503)
    assert [await source.current(), await source.current()] == ["old", "old"]
    assert provider.count("/token") == 1


async def test_token_refresh_distinguishes_an_outage_from_an_ended_login(
    provider: Provider, tmp_path: Path
) -> None:
    source = await saved(provider, tmp_path, due_at=0, expires_at=0)
    provider.broken = says({}, 503)
    with pytest.raises(Unavailable, match="identity provider"):
        await source.current()
    provider.broken = None
    provider.refresh_tokens.clear()
    with pytest.raises(Unauthorized, match="distroml login --oidc https://node"):
        await source.current()
