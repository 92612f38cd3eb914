"""People with tokens of each role, at a real node that runs real scripts."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from distroml.local_cluster import LocalCluster
from distroml.security.tokens import new_token
from tests.dashboard.tab import MARKUP, WAIT_S, Tab
from tests.warm.client import warm

pytestmark = [
    pytest.mark.slow,
    pytest.mark.integration,
    pytest.mark.timeout(360),
    pytest.mark.asyncio(loop_scope="module"),
]

SCRIPT = """
import math, pathlib, signal, sys

lr = float(sys.argv[2])
for step in range(1, 61):
    loss = 0.1 + 2 * math.exp(-lr * step) + 0.03 * math.sin(step / lr)
    print(f"step={step} loss={loss:.4f} accuracy={1 - loss / 2.3:.4f}", flush=True)
pathlib.Path("model.txt").write_text("weights")
if "--stay" in sys.argv:
    signal.pause()
"""


@dataclass
class Site:
    """A node, as its administrator uses it beside the browser."""

    url: str
    admin: str
    code: str
    jobs: dict[str, str] = field(default_factory=dict)

    async def call(self, method: str, path: str, body: object = None, *, token: str = "") -> Any:
        headers = {"Authorization": f"Bearer {token or self.admin}"}
        async with aiohttp.request(
            method, self.url + path, json=body, headers=headers, raise_for_status=True
        ) as response:
            return await response.json()

    async def token(self, name: str, **roles: str) -> str:
        return (await self.call("POST", "/api/tokens", {"name": name, "roles": roles}))["token"]

    async def submit(self, name: str, project: str, arguments: str, **more: Any) -> None:
        spec = {"name": name, "project": project, "script": f"python train.py {arguments}"}
        spec |= {"code": self.code, "standby": False, "resources": {"workers": 1}, **more}
        self.jobs[name] = (await self.call("POST", "/api/jobs", spec))["job_id"]

    def page_of(self, job: str) -> str:
        return f"{self.url}/#/jobs/{self.jobs[job]}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    """Project vision has two finished runs; in speech one job runs, and one waits for the quota."""
    folder, code = tmp_path_factory.mktemp("node"), tmp_path_factory.mktemp("code")
    (code / "train.py").write_text(SCRIPT)
    async with (
        LocalCluster(folder, **warm(nodes=1, slots=4, auth=True)) as cluster,
        cluster.client() as client,
    ):
        site = Site(cluster.urls[0], cluster.token, await client.upload_code(code))
        await site.call(
            "POST",
            "/api/projects",
            {
                "name": "vision",
                "description": "Image models",
                "quota": {"slots": 3, "stored_bytes": 10**10},
            },
        )
        await site.call("POST", "/api/projects", {"name": "speech", "quota": {"running_jobs": 1}})
        await site.submit("slow", "vision", "--lr 0.03", group="sweep", tags={"data": "v2"})
        await site.submit("fast", "vision", "--lr 0.1", tags={"note": MARKUP}, notes=MARKUP)
        await site.submit("decoder", "speech", "--lr 0.1 --stay")
        await site.submit("encoder", "speech", "--lr 0.1 --stay")
        for name in ("slow", "fast"):
            assert (await client.wait(site.jobs[name], WAIT_S))["status"] == "COMPLETED"
        yield site


async def test_a_wrong_token_is_explained_and_a_right_one_leads_to_the_linked_page(
    site: Site, tab: Tab
) -> None:
    await tab.page.goto(site.page_of("slow"))
    await tab.enter_token("“in quotes”")
    await expect(tab.alert).to_contain_text("Paste it again")
    tab.allow("status of 401")
    async with tab.page.expect_response(lambda response: response.status == 401) as refusal:
        await tab.enter_token(new_token())
    await expect(tab.alert).to_have_text((await (await refusal.value).json())["detail"])
    await tab.screenshot("sign-in")
    await tab.enter_token(f" {site.admin} ")
    await expect(tab.page).to_have_title("slow · completed · DistroML")


async def test_the_browser_keeps_a_session_and_not_the_token(site: Site, tab: Tab) -> None:
    urls: list[str] = []
    tab.page.on("request", lambda request: urls.append(request.url))
    await tab.sign_in(site.url, site.admin)
    assert await tab.page.evaluate(
        "[document.cookie, localStorage.length, sessionStorage.length]"
    ) == ["", 0, 0]
    [cookie] = await tab.page.context.cookies()
    assert site.admin not in " ".join(
        [*urls, tab.page.url, cookie["value"], await tab.page.content()]
    )

    await tab.page.reload()
    await expect(tab.rows("Jobs", "encoder")).to_contain_text("quota")
    await tab.screenshot("cluster")
    tab.allow("status of 401")  # of what is on its way
    await tab.button("Sign out").click()
    await expect(tab.field("Token")).to_be_empty()
    assert "encoder" not in await tab.page.content()
    assert not await tab.page.context.cookies()


async def test_a_revoked_token_ends_the_page_that_it_follows(site: Site, tab: Tab) -> None:
    made = await site.call("POST", "/api/tokens", {"name": "guest", "roles": {"speech": "read"}})
    await tab.sign_in(site.page_of("decoder"), made["token"])
    await expect(tab.page.get_by_role("status")).to_have_text("live")
    tab.allow("status of 401", "WebSocket connection")
    await site.call("DELETE", f"/api/tokens/{made['token_id']}")
    await tab.shows("Your session has ended")
    assert "decoder" not in await tab.page.content()

    await tab.enter_token(site.admin)
    await tab.has_status("running")
    await tab.page.context.clear_cookies()  # as the browser does when it expires
    await tab.come_back()
    await tab.shows("Your session has ended")


async def test_a_reader_sees_their_project_and_is_offered_no_change(site: Site, tab: Tab) -> None:
    await tab.sign_in(site.url, await site.token("reviewer", speech="read"))
    await expect(tab.rows("Jobs")).to_contain_text(["encoder", "decoder"])
    assert "vision" not in await tab.page.content()
    await tab.page.get_by_role("link", name="encoder").click()
    await expect(tab.page.locator(".notice")).to_contain_text("quota")
    await expect(
        tab.page.get_by_role("button", name=re.compile("Pause|Stop|Cancel"))
    ).to_have_count(0)
    await tab.screenshot("job-queued")

    await tab.page.get_by_role("link", name="Projects").click()
    await expect(tab.page.get_by_role("heading", level=2)).to_have_text(["speech"])
    await expect(tab.page.get_by_role("main").get_by_role("button")).to_have_count(0)

    tab.allow("status of 404")
    await tab.page.goto(f"{site.url}/#/compare?runs={site.jobs['decoder']},{site.jobs['slow']}")
    await expect(tab.alert).to_contain_text(site.jobs["slow"])
    await tab.page.goto(site.page_of("fast"))
    await expect(tab.alert).to_contain_text(f"There is no job '{site.jobs['fast']}'")


async def test_a_member_pauses_resumes_and_stops_a_job(site: Site, tab: Tab) -> None:
    await site.submit("long", "vision", "--lr 0.05 --stay")
    await tab.sign_in(site.page_of("long"), await site.token("researcher", vision="submit"))
    await expect(tab.page.get_by_role("log")).to_contain_text("step=60")
    await tab.confirm("Pause")
    await tab.has_status("paused")
    await tab.shows("No workers are assigned")
    await tab.screenshot("job-paused")
    await tab.confirm("Resume")
    await tab.has_status("running")
    await tab.confirm("Stop")
    await tab.has_status("stopped")


async def test_labels_are_text_and_files_download_with_the_session(site: Site, tab: Tab) -> None:
    await tab.sign_in(site.page_of("fast"), site.admin)
    await expect(tab.page.get_by_text(MARKUP, exact=True)).to_be_visible()
    await tab.shows(f"note={MARKUP}")
    async with tab.page.expect_download() as download:
        await tab.page.get_by_role("link", name="model.txt").click()
    assert (await (await download.value).path()).read_text() == "weights"


async def test_runs_chosen_by_keyboard_are_compared_at_an_address(site: Site, tab: Tab) -> None:
    await tab.sign_in(f"{site.url}/#/?project=vision", site.admin)
    for name in ("slow", "fast"):
        await tab.field(f"Compare {name}").press("Space")
        await expect(tab.field(f"Compare {name}")).to_be_focused()
    await expect(tab.rows("Jobs", "speech")).to_have_count(0)
    await tab.button("Compare 2 runs").press("Enter")

    chart = tab.page.get_by_role("img", name="loss from step 1 to 60")
    await expect(chart.locator(".curve")).to_have_count(2)
    await expect(tab.rows("Runs", "best")).to_contain_text("fast")
    await expect(tab.rows("Parameters that differ").get_by_role("cell")).to_have_text(
        ["lr", "0.03", "0.1"]
    )
    await tab.screenshot("compare")
    await chart.hover(position={"x": 1, "y": 100})
    await tab.shows("step 1: 1.893 · fast")

    await tab.button("accuracy").click()
    await tab.page.reload()
    await expect(tab.page.get_by_role("img", name="accuracy from step 1 to 60")).to_be_visible()


async def test_an_administrator_changes_quotas_and_makes_projects(site: Site, tab: Tab) -> None:
    await tab.sign_in(f"{site.url}/#/projects", site.admin)
    await expect(tab.page.get_by_role("region", name="speech")).to_contain_text("1 of 1")
    last_use = tab.rows("Tokens", "this session").get_by_role("cell").nth(2)
    await expect(last_use).to_contain_text(re.compile(r"\d:\d\d"))
    await tab.screenshot("projects")

    await tab.button("Edit quota of vision").click()
    await tab.field("Slots").fill("")
    await tab.field("GPUs").fill("8")
    await tab.page.keyboard.press("Enter")
    await tab.shows("0 of 8")
    await expect(tab.button("Edit quota of vision")).to_be_focused()
    quota = (await site.call("GET", "/api/projects/vision"))["quota"]
    assert quota == {"slots": None, "gpus": 8, "running_jobs": None, "stored_bytes": 10**10}

    tab.allow("status of 409")
    await tab.button("New project").click()
    await tab.field("Name").fill("vision")
    await tab.field("Storage in GiB").fill("1.5")
    await tab.button("Create project").click()
    await expect(tab.alert).to_contain_text("vision")
    await tab.screenshot("project-refused")
    await tab.field("Name").fill("robotics")
    await tab.button("Create project").click()
    await expect(tab.page.get_by_role("region", name="robotics")).to_contain_text("of 1.5 GiB")


async def test_a_token_is_shown_once_used_and_revoked(site: Site, tab: Tab) -> None:
    await tab.sign_in(
        f"{site.url}/#/projects", await site.token("team-lead", vision="admin", speech="read")
    )
    await tab.button("New token").click()
    await expect(tab.field("Project").get_by_role("option")).to_have_text(["vision"])
    await tab.field("Name").fill("nightly-ci")
    await tab.screenshot("token-new")
    await tab.button("Create token").click()
    token = await tab.field("Secret").input_value()
    await tab.page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    await tab.button("Copy").click()
    await tab.shows("Copied.")
    assert await tab.page.evaluate("navigator.clipboard.readText()") == token
    await tab.screenshot("token-shown")
    await tab.button("Done").click()
    await expect(tab.page.locator("body")).not_to_contain_text(token)
    await expect(tab.button("Edit quota of vision")).to_have_count(0)

    row = tab.rows("Tokens", "nightly-ci")
    await expect(row).to_contain_text("never")
    assert (await site.call("GET", "/api/whoami", token=token))["roles"] == {"vision": "submit"}

    await tab.button("Revoke nightly-ci").click()
    await tab.button("Revoke token").click()
    await expect(row).to_have_count(0)
    await tab.button("All").click()
    await expect(row).to_contain_text("revoked")
    with pytest.raises(aiohttp.ClientResponseError, match="401"):
        await site.call("GET", "/api/whoami", token=token)
