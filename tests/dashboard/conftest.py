from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, async_playwright, expect

from tests.dashboard.site import site as site
from tests.dashboard.tab import WAIT_S, WIDE, Tab
from tests.http.node import Api, MemoryNode, served

FLAGS = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
"""It talks to the nodes of the test, and to nobody else."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    path = shutil.which("chromium") or shutil.which("chromium-browser")
    if path is None:
        pytest.skip("needs Chromium on PATH (Debian: chromium)")
    expect.set_options(timeout=WAIT_S * 1000)
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=path, args=FLAGS) as browser,
    ):
        yield browser


@pytest_asyncio.fixture(loop_scope="module")
async def tab(browser: Browser, tmp_path: Path) -> AsyncIterator[Tab]:
    """Has no cookies yet. An error in its console fails the test."""
    async with await browser.new_context(
        viewport=WIDE, reduced_motion="reduce", locale="en-US"
    ) as context:
        tab = Tab(await context.new_page(), Path(os.environ.get("SCREENSHOTS") or tmp_path))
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
