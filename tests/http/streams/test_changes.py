"""The stream that says which jobs have changed."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from distroml.client import AsyncClient
from distroml.client.transport.streams import data_of_events
from distroml.http.server.limits import HttpSettings
from distroml.http.streams import changes
from distroml.model.accounts import Caller, Role
from distroml.model.commands import CancelJob, RemoveJob
from distroml.model.commands.housekeeping import LabelJob
from distroml.spec.labels import LabelChange
from tests.http.callers import add_project, headers_of
from tests.http.node import WAIT_S, Api, MemoryNode, until
from tests.http.runs import add, ended

ANYTHING = {"type": "changes", "changed": [], "progressed": [], "removed": [], "complete": False}


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode(HttpSettings(stream_resource_s=0.01))
    node.register("a")
    return node


def told(**ids: list[str]) -> dict[str, Any]:
    return ANYTHING | {"complete": True, **ids}


async def test_each_kind_of_change_is_told_and_a_burst_is_one_message(api: Api) -> None:
    node = api.node
    async with asyncio.timeout(WAIT_S), AsyncClient(api.base, token="") as client:
        stream = client.stream_changes()
        assert await anext(stream) == ANYTHING
        node.submit("one")
        node.submit("two")
        node.run("one")
        assert await anext(stream) == told(changed=["one", "two"], progressed=["one"])
        node.report("one", step=7)
        assert await anext(stream) == told(progressed=["one"])
        node.apply(LabelJob(job_id="two", change=LabelChange(notes="seen")))
        assert await anext(stream) == told(changed=["two"])
        node.apply(CancelJob(job_id="two", reason="asked"))
        node.apply(RemoveJob(job_id="two"))
        assert await anext(stream) == told(removed=["two"])
        add(node, *(ended(f"run-{number}") for number in range(changes.MAX_IDS + 1)))
        assert await anext(stream) == ANYTHING
        await stream.aclose()
    await until(lambda: not api.server.shared.job_changes._jobs, "the node let go of the jobs")


async def test_nothing_is_told_of_other_projects(api: Api) -> None:
    node = api.node
    add_project(node, "vision")
    headers, url = headers_of(node, vision=Role.READ), f"{api.base}/api/jobs/stream"
    async with asyncio.timeout(WAIT_S), api.http.get(url, headers=headers) as response:
        events = data_of_events(response.content.iter_any())
        assert json.loads(await anext(events)) == ANYTHING
        node.run(node.submit("foreign"))
        add(node, *(ended(f"run-{number}") for number in range(changes.MAX_IDS + 1)))
        shared = api.server.shared.job_changes
        await until(lambda: "foreign" in shared._jobs, "the node has looked")
        node.submit("own", project="vision")
        assert json.loads(await anext(events)) == told(changed=["own"])


async def test_a_reader_that_fell_behind_is_told_that_anything_may_have_changed(api: Api) -> None:
    shared, caller = api.server.shared.job_changes, Caller(name="", roles={"*": Role.READ})
    slow, quick = shared.follow(caller), shared.follow(caller)
    await anext(slow)
    await anext(quick)
    for number in range(changes.MAX_DIFFS + 1):
        api.node.submit(f"job-{number}")
        await anext(quick)
    assert json.loads((await anext(slow)).data) == ANYTHING
    await slow.aclose()
    await quick.aclose()
