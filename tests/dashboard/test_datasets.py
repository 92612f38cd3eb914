"""The pages of registered datasets, at a real node."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Route, expect

from distroml.local_cluster import LocalCluster
from tests.dashboard.tab import MARKUP, WAIT_S, Tab
from tests.runtime.datasets.samples import write_dataset
from tests.warm.client import warm

pytestmark = [
    pytest.mark.dashboard,
    pytest.mark.slow,
    pytest.mark.timeout(360),
    pytest.mark.asyncio(loop_scope="module"),
]

LONGEST = "The longest of them all. " * 40
TEXTS = [f"{MARKUP}\u202e", *(f"Sentence {number}." for number in range(1, 24)), LONGEST]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(
    browser: Browser, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[LocalCluster]:
    """Start a node with ``notes@1``, ``notes@2`` (one broken line skipped) and ``pictures@1``; ``strict`` is refused."""
    first, second = tmp_path_factory.mktemp("first"), tmp_path_factory.mktemp("second")
    lines = [json.dumps({"text": text, MARKUP: [number]}) for number, text in enumerate(TEXTS)]
    (first / "a.jsonl").write_text(lines[1])
    (second / f"{MARKUP}.jsonl").write_text("\n".join([*lines[:2], '{"text": ', *lines[2:]]))
    pictures = write_dataset("images", tmp_path_factory.mktemp("images"), samples=4, files=2)
    async with (
        LocalCluster(tmp_path_factory.mktemp("node"), **warm(nodes=1, slots=2)) as cluster,
        cluster.client() as client,
    ):
        for name, place, parsing in (
            ("notes", first, {}),
            ("notes", second, {"on_error": "skip"}),
            ("pictures", pictures, {}),
            ("strict", second, {}),
        ):
            task = await client.add_dataset(name, place, **parsing)
            await client.wait_for_dataset(task["job_id"], WAIT_S)
        yield cluster


def samples(tab: Tab) -> Locator:
    return tab.page.get_by_role("region", name="Samples").get_by_role("article")


async def test_versions_and_what_became_of_registrations_are_listed(
    cluster: LocalCluster, tab: Tab
) -> None:
    await tab.page.goto(cluster.urls[0])
    await tab.page.get_by_role("link", name="Datasets").click()
    await expect(tab.rows("Datasets")).to_contain_text(["notes@2", "pictures@1"])
    await expect(tab.rows("Datasets", "notes@1")).to_have_count(0)
    await expect(tab.rows("Datasets", "notes@2")).to_contain_text("251 left out")
    await expect(tab.rows("Tasks", "strict")).to_contain_text(re.compile("failed.*line 3", re.S))
    await tab.button("All versions").click()
    await tab.screenshot("datasets")
    await tab.field("Search datasets").fill("NOTES")
    await tab.page.reload()
    await expect(tab.rows("Datasets")).to_contain_text(["notes@1", "notes@2"])
    await expect(tab.rows("Datasets")).to_have_count(2)
    await tab.rows("Datasets", "notes@1").get_by_role("link").click()
    await expect(samples(tab)).to_contain_text(["Sentence 1."])


async def test_the_bytes_that_a_registration_has_read_are_not_shown_as_steps(
    cluster: LocalCluster, tab: Tab
) -> None:
    await tab.page.goto(f"{cluster.urls[0]}/#/runs?columns=step&search=pictures")
    await expect(tab.rows("Runs").locator("td").last).to_have_text("\u2013")
    await tab.rows("Runs").get_by_role("link").click()
    await expect(tab.page.get_by_role("main")).to_contain_text(re.compile(r"Read(.+B)of \1"))
    await expect(tab.page.get_by_role("term").filter(has_text="Step")).to_have_count(0)


async def test_a_registration_shows_how_far_it_has_come(cluster: LocalCluster, tab: Tab) -> None:
    """A real one would be over before anybody looks, so the answers about one are turned back in time."""

    async def task_runs(route: Route) -> None:
        page = await (await route.fetch()).json()
        page["tasks"][-1] |= {"status": "running", "dataset": None, "name": "slow"}
        await route.fulfill(json=page)

    async def job_runs(route: Route) -> None:
        job = await (await route.fetch()).json()
        quarter = {"step": job["metrics"]["total_bytes"] / 4}
        await route.fulfill(json=job | {"status": "RUNNING", "workers": [quarter, quarter]})

    await tab.page.route("**/api/datasets", task_runs)
    await tab.page.route("**/api/jobs/*", job_runs)
    await tab.page.goto(f"{cluster.urls[0]}/#/datasets")
    row = tab.rows("Tasks").first
    await expect(row).to_contain_text(re.compile(r"slow.*registration.* of \d+ B · 1 file"))
    await expect(row.get_by_role("progressbar")).to_have_attribute("value", "0.5")
    await tab.screenshot("datasets-in-progress")
    await tab.page.unroute_all(behavior="ignoreErrors")


@pytest.mark.integration
async def test_a_version_shows_what_it_holds_as_text(cluster: LocalCluster, tab: Tab) -> None:
    await tab.page.goto(f"{cluster.urls[0]}/#/datasets/notes")
    await expect(tab.page.get_by_role("heading", level=1)).to_have_text("notes@2")
    await expect(samples(tab).first).to_contain_text(f"{MARKUP}\ufffd")
    await expect(tab.rows("Fields")).to_contain_text(["text", MARKUP])
    await expect(tab.rows("Left out")).to_contain_text([f"{MARKUP}.jsonl3"])
    await tab.button("Files of a").click()
    await expect(tab.rows("Files of a")).to_contain_text([f"{MARKUP}.jsonl25"])
    await expect(tab.page.locator("main img")).to_have_count(0)
    await tab.screenshot("dataset")


async def test_samples_are_paged_drawn_and_sorted_by_size(cluster: LocalCluster, tab: Tab) -> None:
    await tab.page.goto(f"{cluster.urls[0]}/#/datasets/notes%402?project=default")
    for name, first in (("Next", 10), ("Next", 20), ("Previous", 10), ("Next", 20)):
        await tab.button(name).click()
        await expect(samples(tab).first).to_contain_text(f"Sentence {first}.")
    await expect(tab.button("Next")).to_be_disabled()
    await tab.button("Longest").click()
    await expect(samples(tab).first).to_contain_text(LONGEST)
    async with tab.page.expect_response("**/samples?*which=random*") as drawn:
        await tab.button("Random").click()
    ids = [one["id"] for one in (await (await drawn.value).json())["samples"]]
    await expect(samples(tab)).to_contain_text([f"id {one} ·" for one in ids])
    await tab.page.reload()
    await expect(samples(tab)).to_contain_text([f"id {one} ·" for one in ids])


async def test_images_are_shown_as_thumbnails(cluster: LocalCluster, tab: Tab) -> None:
    await tab.page.goto(f"{cluster.urls[0]}/#/datasets/pictures")
    images = tab.page.get_by_role("img", name="Thumbnail of image")
    await expect(images).to_have_count(4)
    await images.first.evaluate("(image) => image.decode()")
    await tab.screenshot("dataset-images")


async def test_an_unknown_dataset_is_named(cluster: LocalCluster, tab: Tab) -> None:
    tab.allow("status of 404")
    await tab.page.goto(f"{cluster.urls[0]}/#/datasets/notes@7")
    await expect(tab.alert).to_contain_text("notes")


async def test_a_job_leads_to_the_versions_that_it_pinned(cluster: LocalCluster, tab: Tab) -> None:
    spec: dict[str, Any] = {
        "model": "transformer",
        "model_options": {"layers": 1, "heads": 1, "width": 8, "context": 8},
        "dataset": {"mix": {"notes": 3, "notes@1": 1}},
        "hyperparameters": {"batch_size": 2, "epochs": 10**6},
    }
    async with cluster.client() as client:
        job_id = (await client.submit(spec))["job_id"]
        await tab.page.goto(f"{cluster.urls[0]}/#/jobs/{job_id}/charts")
        await tab.shows("data_wait")
        await tab.page.get_by_role("link", name="Details").click()
        await expect(tab.rows("Datasets", "notes@2")).to_contain_text("75 %")
        await tab.screenshot("job-on-datasets")
        await tab.rows("Datasets", "notes@2").get_by_role("link").click()
        await tab.shows(f"in {job_id}")
        await expect(tab.rows("Hosts").get_by_role("cell").nth(1)).to_have_text("0")
        await tab.page.close()
        await client.cancel(job_id)
