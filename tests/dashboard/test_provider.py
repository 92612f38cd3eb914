"""Signing in at an identity provider, with two real nodes behind a load balancer that ends TLS."""

from __future__ import annotations

import html
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import Browser, Route, expect

from distroml.local_cluster import LocalCluster
from distroml.security.certificates import make_authority, make_node
from tests.dashboard.tab import MARKUP, WIDE, Tab
from tests.security.provider import CLIENT_ID, Provider, running_provider
from tests.warm.client import warm

pytestmark = [
    pytest.mark.dashboard,
    pytest.mark.slow,
    pytest.mark.timeout(360),
    pytest.mark.asyncio(loop_scope="module"),
]

LOGIN_PAGE = "https://sso.example/login"
"""The test plays it inside the browser. It is another site, so the way back brings no SameSite=Strict cookie."""
PREFIX = "/ml/dash"
"""The balancer also serves the nodes under this path."""
BUTTON = "Sign in with your organisation"


@dataclass
class Setup:
    url: str
    provider: Provider


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def setup(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Setup]:
    """One node begins each sign-in, and the other gets all else. Neither sees the browser's Host or scheme."""
    pki = tmp_path_factory.mktemp("pki")
    make_authority(pki, cluster="c", days=2, force=False)
    made, _ = make_node(pki, name="a", hosts=["127.0.0.1"], days=2, force=False)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(made.certificate, made.private_key)

    async def forward(request: web.BaseRequest) -> web.Response:
        url = cluster.urls[request.path.endswith("/begin")] + request.raw_path.removeprefix(PREFIX)
        headers = {name: value for name, value in request.headers.items() if name != "Host"}
        async with http.request(
            request.method, url, headers=headers, data=await request.read(), allow_redirects=False
        ) as reply:
            return web.Response(status=reply.status, headers=reply.headers, body=await reply.read())

    async with running_provider() as provider:
        provider.enforces_pkce = True
        provider.discovery["authorization_endpoint"] = LOGIN_PAGE
        flags = [f"--oidc-issuer={provider.url}", f"--oidc-client-id={CLIENT_ID}"]
        options = warm(nodes=2, slots=0, auth=True, arguments=flags)
        async with (
            LocalCluster(tmp_path_factory.mktemp("nodes"), **options) as cluster,
            aiohttp.ClientSession(
                auto_decompress=False, cookie_jar=aiohttp.DummyCookieJar()
            ) as http,
        ):
            balancer = RawTestServer(forward)
            await balancer.start_server(ssl=tls)
            yield Setup(f"https://127.0.0.1:{balancer.port}", provider)
            await balancer.close()


@pytest_asyncio.fixture(loop_scope="module")
async def tab(browser: Browser, setup: Setup) -> AsyncIterator[Tab]:
    """As the usual one, but it takes the balancer's certificate and finds the provider's page."""

    async def login_page(route: Route) -> None:
        link = route.request.url.replace(LOGIN_PAGE, f"{setup.provider.url}/authorize")
        body = f'<link rel="icon" href="data:,"><a href="{html.escape(link)}">Continue</a>'
        await route.fulfill(content_type="text/html", body=body)

    async with await browser.new_context(viewport=WIDE, ignore_https_errors=True) as context:
        await context.route(f"{LOGIN_PAGE}?*", login_page)
        tab = Tab(await context.new_page())
        yield tab
        assert not tab.errors


async def through_provider(tab: Tab) -> None:
    await tab.button(BUTTON).click()
    await tab.page.get_by_role("link", name="Continue").click()


async def test_sign_in_returns_to_the_requested_address(setup: Setup, tab: Tab) -> None:
    address = f"{setup.url}/#/projects?days=7&q=a%26b"
    await tab.page.goto(address)
    await expect(tab.button(BUTTON)).to_be_visible()
    await tab.screenshot("sign-in-provider")
    await through_provider(tab)
    await tab.shows("researcher")
    await expect(tab.page).to_have_url(address)
    await expect(tab.field("Find a project")).to_have_value("a&b")
    [cookie] = await tab.page.context.cookies()
    assert (cookie["sameSite"], cookie["secure"], cookie["httpOnly"]) == ("Strict", True, True)
    assert await tab.page.evaluate("sessionStorage.length") == 0


async def test_sign_in_stays_under_the_proxy_path(setup: Setup, tab: Tab) -> None:
    asked: list[str] = []
    tab.page.on("request", lambda request: asked.append(request.url))
    await tab.page.goto(address := f"{setup.url}{PREFIX}/#/projects")
    await through_provider(tab)
    await tab.shows("researcher")
    await expect(tab.page).to_have_url(address)
    ours = [one.removeprefix(setup.url) for one in asked if one.startswith(f"{setup.url}/")]
    assert [one for one in ours if not one.startswith(f"{PREFIX}/")] == []


async def test_refusals_and_a_missing_role_are_explained(
    setup: Setup, tab: Tab, monkeypatch: pytest.MonkeyPatch
) -> None:
    tab.allow("status of 40[13]")
    await tab.page.goto(f"{setup.url}/api/sign-in/callback?state=s&error=call+this+number")
    await expect(tab.alert).to_contain_text("did not begin in this browser")

    await tab.page.goto(address := f"{setup.url}/#/admin/voters")
    with monkeypatch.context() as patch:
        refusal = {"error": "access_denied", "error_description": MARKUP}
        patch.setattr(setup.provider, "browser_answer", refusal)
        await through_provider(tab)
        await expect(tab.alert).to_contain_text(f"refused (access_denied: {MARKUP})")
    with monkeypatch.context() as patch:
        patch.setitem(setup.provider.claims, "distroml_roles", ["guests"])
        await through_provider(tab)
        await expect(tab.alert).to_contain_text("knows you as researcher, but you have no role")
    await tab.screenshot("sign-in-no-role")
    await through_provider(tab)
    await expect(tab.rows("Voters")).to_have_count(2)
    await expect(tab.page).to_have_url(address)


async def test_two_tabs_can_be_at_the_provider_at_once(setup: Setup, tab: Tab) -> None:
    pages = {"Projects": tab.page, "Admin": await tab.page.context.new_page()}
    for name, page in pages.items():
        await page.goto(f"{setup.url}/#/{name.lower()}")
        await page.get_by_role("button", name=BUTTON).click()
        await page.wait_for_url(f"{LOGIN_PAGE}?*")
    for name, page in pages.items():
        await page.get_by_role("link", name="Continue").click()
        await expect(page.get_by_role("heading", level=1)).to_have_text(name)
    assert len(await tab.page.context.cookies()) == 1
