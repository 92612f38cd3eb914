"""Opens every page that links lead to, so that neither the recorder nor its test needs a list of pages."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import AsyncIterator, Mapping
from urllib.parse import parse_qsl

from playwright.async_api import Page, Request, expect

from tests.dashboard.recorder.scenario import MAIN, STEPS

JOB_ID = re.compile(r"job-[0-9a-z]+")
MAX_PAGES = 150
_LINKS = """() => [...document.querySelectorAll("a[href^='#/']")].map((one) => one.getAttribute("href"))"""
_DRAWN = """async () => { for (let i = 0; i < 3; i++) await new Promise(requestAnimationFrame); }"""


async def tour(page: Page, url: str, jobs: Mapping[str, str], *names: str) -> AsyncIterator[str]:
    """Yields the address of each page while it is shown. ``jobs`` are the scenario's ids by name.

    Of links that differ only in values it follows one, and of the jobs it opens only those in ``names``.
    """
    requests = _Requests(page)
    opened = [jobs[name] for name in names]
    behind_buttons = [
        f"#/compare?runs={','.join(jobs.values())}",
        "#/submit",
        f"#/submit?clone={jobs[MAIN]}",
        f"#/submit?job={jobs[MAIN]}&step={STEPS}",
    ]
    waiting, seen = deque(["#/", *(f"#/jobs/{one}" for one in opened), *behind_buttons]), set()
    while waiting:
        address = waiting.popleft()
        path, _, query = address.partition("?")
        kind = (path, *sorted(name for name, _ in parse_qsl(query)))
        if kind in seen or not set(JOB_ID.findall(path)) <= set(opened):
            continue
        seen.add(kind)
        assert len(seen) <= MAX_PAGES, f"The links lead to ever more pages, such as {address}"
        await page.goto(url + address)
        await requests.settled()
        yield address
        waiting += await page.evaluate(_LINKS)


class _Requests:
    """Tells when a page has all that it asked for. Streams never end, and do not count."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._open: list[Request] = []
        page.on("request", self._note)

    def _note(self, request: Request) -> None:
        if request.resource_type != "eventsource":
            self._open.append(request)

    async def settled(self) -> None:
        """An answer may lead to further requests, but only a few times; later ones are polls."""
        for _ in range(6):
            await expect(
                self._page.get_by_role("heading", level=1)
                .or_(self._page.get_by_role("alert"))
                .first
            ).to_be_visible()
            await expect(self._page.locator("[aria-busy=true]")).to_have_count(0)
            await self._page.evaluate(_DRAWN)
            asked, self._open = self._open, []
            if not asked:
                return
            for request in asked:
                await request.response()
