"""Measures how long each view takes to become usable with an empty cache, compared with a page without data."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from playwright.async_api import Browser, ViewportSize

from bench.dashboard.browser import MISSING, chromium, chromium_path
from bench.dashboard.node_process import LARGE_JOB, RUNS_WITH_CURVES, host, job_id
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.players import playing
from bench.processes import Broken, within
from bench.table import Aim, Row, alone, compare
from distroml.local_cluster import free_ports

TIME_AIM, SIZE_AIM = Aim("ours", "<=", 1.0), Aim("ours", "<", 250)
FILL_TIMEOUT_S, VIEW_TIMEOUT_S = 900.0, 60.0
WINDOW = ViewportSize(width=1440, height=900)


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    jobs: int
    nodes: int
    metrics: int
    lines: int


FULL = Scale(rounds=5, jobs=20_000, nodes=500, metrics=1000, lines=1_000_000)
QUICK = Scale(rounds=1, jobs=300, nodes=60, metrics=100, lines=10_000)


class View(NamedTuple):
    """A dashboard view, which is usable once ``selector`` matches an element with ``text`` and nothing is loading."""

    name: str
    address: str
    selector: str
    text: str = ""


_JOB, _RUNS = f"/jobs/{LARGE_JOB}", "table[aria-label=Runs] tbody a"
_COMPARED = ",".join(map(job_id, range(RUNS_WITH_CURVES)))
EMPTY = View("a page without data", "/nowhere", "h1")
VIEWS = (
    View("overview", "/", "tbody a"),
    View("runs", "/runs", _RUNS),
    View("runs, filtered and sorted by loss", "/runs?filter=params.lr<0.01&sort=loss", _RUNS),
    View("runs in groups", "/runs?by=group", "tbody", "sweep-"),
    View("story", _JOB, "canvas"),
    View("charts", f"{_JOB}/charts", "canvas"),
    View("log", f"{_JOB}/logs", "[role=log]", "has read batch"),
    View("log, searched", f"{_JOB}/logs?q=rank 7 has read batch 300 ", "[role=log] mark"),
    View("workers", f"{_JOB}/workers", "table[aria-label=Workers] tbody a"),
    View(f"{RUNS_WITH_CURVES} runs compared", f"/compare?runs={_COMPARED}", "canvas"),
    View("queue", "/queue", "table[aria-label='Waiting jobs'] tbody a"),
    View("nodes", "/nodes", "table[aria-label=Nodes] tbody a"),
    View("one node", f"/nodes/{host(0)}", "table[aria-label=Workers] tbody a"),
    View("projects", "/projects", "main", "default"),
    View("submit", "/submit", "form input"),
)
_UNTIL_USABLE = """([selector, text]) => new Promise((resolve) => {
    const look = () => {
        const shown = [...document.querySelectorAll(selector)].some((one) => one.textContent.includes(text));
        if (!shown || document.querySelector("[aria-busy=true]")) return requestAnimationFrame(look);
        const files = performance.getEntries().filter((one) => one.transferSize && !one.name.includes("/api/"));
        requestAnimationFrame(() => resolve([performance.now(), files.reduce((sum, one) => sum + one.transferSize, 0)]));
    };
    look();
})"""


class Visit(NamedTuple):
    took_s: float
    """The time from the start of navigation to the first frame after the view became usable."""
    files_kb: float
    """The transferred size of the page, scripts and styles."""


async def visit(browser: Browser, url: str, view: View) -> Visit:
    async with (
        await browser.new_context(viewport=WINDOW) as context,
        within(VIEW_TIMEOUT_S, view.name),
    ):
        page = await context.new_page()
        await page.goto(f"{url}/#{view.address}", wait_until="commit")
        took_ms, size_bytes = await page.evaluate(_UNTIL_USABLE, [view.selector, view.text])
        if alerts := await page.get_by_role("alert").all_inner_texts():
            raise Broken(f"{view.name}: {alerts[0]}")
    return Visit(took_ms / 1000, size_bytes / 1000)


async def views(bench: Bench[Scale]) -> list[Row]:
    scale, (port,) = bench.scale, free_ports(1)
    if (path := chromium_path()) is None:
        raise Broken(MISSING)
    flags = ["--name", "a", "--slots", "0", "--http", f"127.0.0.1:{port}"]
    flags += ["--data-dir", str(bench.directory / "a"), "--node-timeout-ms", "30000"]
    visits: dict[View, list[Visit]] = {view: [] for view in (EMPTY, *VIEWS)}
    async with playing("dashboard.node_process", flags, bench.directory / "node.log") as node:
        sizes = {name: getattr(scale, name) for name in ("jobs", "nodes", "metrics", "lines")}
        bench.say(", ".join(f"{size:,} {name}" for name, size in sizes.items()))
        await node.ask("fill", FILL_TIMEOUT_S, **sizes)
        async with chromium(path) as browser:
            for number in range(scale.rounds):
                bench.say(f"round {number + 1}")
                for view, results in visits.items():
                    results.append(await visit(browser, f"http://127.0.0.1:{port}", view))
    largest = max(visits, key=lambda view: visits[view][0].files_kb)
    size = [visits[largest][0].files_kb]
    return [
        alone("files of the largest first view", size, unit="KB", aim=SIZE_AIM, note=largest.name),
        *(
            compare(
                view.name,
                "s",
                "lower",
                ours=[result.took_s for result in visits[view]],
                peer_name=EMPTY.name,
                peer=[result.took_s for result in visits[EMPTY]],
                aim=TIME_AIM,
                note=f"the first time: {visits[view][0].took_s:.2f} s",
            )
            for view in VIEWS
        ),
    ]


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {"views": views}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
