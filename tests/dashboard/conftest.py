from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from bench.dashboard.browser import MISSING, chromium, chromium_path
from tests.dashboard.site import site as site
from tests.dashboard.tab import WAIT_S, WIDE, Tab
from tests.http.node import Api, MemoryNode, served


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    if (path := chromium_path()) is None:
        pytest.skip(MISSING)
    expect.set_options(timeout=WAIT_S * 1000)
    async with chromium(path) as browser:
        yield browser


@pytest_asyncio.fixture(loop_scope="module")
async def tab(browser: Browser) -> AsyncIterator[Tab]:
    """Has no cookies yet. An error in its console fails the test."""
    async with await browser.new_context(
        viewport=WIDE, reduced_motion="reduce", locale="en-US"
    ) as context:
        tab = Tab(await context.new_page())
        yield tab
        assert not tab.errors


@pytest_asyncio.fixture(loop_scope="module")
async def api(tab: Tab) -> AsyncIterator[Api]:
    """An open cluster. The server is real; the test plays its workers."""
    node = MemoryNode()
    node.register("a")
    async with served(node) as api:
        yield api
        await tab.page.close()  # or it would log that the server has gone
