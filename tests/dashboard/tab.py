"""A browser tab that remembers what went wrong in it."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Literal

from playwright.async_api import ConsoleMessage, Locator, Page, ViewportSize, expect

WAIT_S = 60
WIDE, NARROW = ViewportSize(width=1280, height=800), ViewportSize(width=390, height=800)
MARKUP = "<img src=x onerror=alert(1)>"
"""What people may put into names, tags and notes."""

_LOOKS: tuple[tuple[str, ViewportSize, Literal["dark", "light"]], ...] = (
    ("-narrow-dark", NARROW, "dark"),
    ("", WIDE, "light"),
)
_OF_THE_HOST = ("ERR_NETWORK_CHANGED", "status of 503")
"""What a host causes that gains an address or stalls for seconds. The page asks again."""
_AXE = Path(__file__).parents[2] / "dashboard/node_modules/axe-core/axe.min.js"
_VIOLATIONS = """async () => (await axe.run({resultTypes: ["violations"]})).violations.flatMap(
    (one) => one.nodes.map((node) => `${one.id}: ${node.html} ${node.failureSummary}`))"""
_DRAWN = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"


class Tab:
    """Finds things as people do: by role and label."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.errors: list[str] = []
        self._expected = list(_OF_THE_HOST)
        page.set_default_timeout(WAIT_S * 1000)
        page.on("console", self._on_console)
        page.on("pageerror", lambda error: self.errors.append(error.stack or error.message))

    def allow(self, *patterns: str) -> None:
        """Chromium logs each failed request as an error; from here on the test provokes these."""
        self._expected += patterns

    def _on_console(self, message: ConsoleMessage) -> None:
        expected = any(re.search(pattern, message.text) for pattern in self._expected)
        if message.type == "error" and not expected:
            self.errors.append(f"{message.text} ({message.location['url']})")

    def button(self, name: str) -> Locator:
        return self.page.get_by_role("button", name=name, exact=True)

    def field(self, label: str) -> Locator:
        return self.page.get_by_label(label, exact=True)

    def rows(self, table: str, text: str | None = None) -> Locator:
        found = self.page.get_by_role("table", name=table, exact=True)
        return found.locator("tbody tr").filter(has_text=text)

    @property
    def alert(self) -> Locator:
        return self.page.get_by_role("alert").first

    async def shows(self, text: str | re.Pattern[str]) -> None:
        await expect(self.page.locator("body")).to_contain_text(text)

    async def has_status(self, status: str) -> None:
        await expect(self.page.locator("h1 + [data-tone]")).to_have_text(status)

    async def confirm(self, verb: str) -> None:
        """Do something with the job that is shown."""
        await self.button(verb).click()
        await self.button(f"{verb} job").click()

    async def enter_token(self, token: str) -> None:
        await expect(self.field("Token")).to_be_focused()
        await self.field("Token").fill(token)
        await self.page.keyboard.press("Enter")

    async def sign_in(self, url: str, token: str) -> None:
        await self.page.goto(url)
        await self.enter_token(token)
        await expect(self.button("Sign out")).to_be_visible()

    async def come_back(self) -> None:
        """As after a look at another tab: the page asks again at once."""
        await self.page.evaluate("dispatchEvent(new Event('visibilitychange'))")

    async def screenshot(self, name: str) -> None:
        """The page must fit into each window, and axe must find nothing in it. Pictures go to the folder ``SCREENSHOTS``."""
        await expect(self.page.locator("[aria-busy=true]")).to_have_count(0)
        if not await self.page.evaluate("'axe' in window"):
            await self.page.evaluate(_AXE.read_text())
        full_page = not await self.page.get_by_role("dialog").count()
        for suffix, size, scheme in _LOOKS:
            await self.page.set_viewport_size(size)
            await self.page.emulate_media(color_scheme=scheme)
            await self.page.evaluate(f"scrollTo(0, 0); {_DRAWN}")
            if folder := os.environ.get("SCREENSHOTS"):
                path = Path(folder, f"{name}{suffix}.png")
                await self.page.screenshot(path=path, full_page=full_page)
            assert await self.page.evaluate("document.documentElement.scrollWidth") <= size["width"]
            violations = await self.page.evaluate(_VIOLATIONS)
            assert not violations, violations
