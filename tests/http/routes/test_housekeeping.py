"""Labels of jobs, lists chosen by them, and purges."""

from __future__ import annotations

import asyncio
import math
import time
from typing import Any

import pytest

from distroml.client import AsyncClient
from distroml.errors import InvalidRequest, Unavailable
from distroml.model.accounts import Role
from distroml.model.commands.housekeeping import PURGE_BATCH
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, Reply
from tests.http.runs import add, ended


async def purge(api: Api, headers: Any = None, **body: Any) -> Reply:
    return await api.call("POST", "/api/jobs/purge", json=body, headers=headers)


async def label(api: Api, **body: Any) -> Reply:
    return await api.call("PATCH", "/api/jobs/job-1", json=body)


@pytest.mark.parametrize("program", [{}, {"script": "python /train.py"}])
@pytest.mark.parametrize(
    "tags", [["best", "fold=3", "amp=true"], {"best": None, "fold": 3, "amp": True}]
)
async def test_tags_may_be_a_list_or_have_numbers(api: Api, program: Any, tags: Any) -> None:
    job = (await api.call("POST", "/api/jobs", json={"tags": tags, **program})).json
    assert job["tags"] == {"best": "", "fold": "3", "amp": "true"}


async def test_changes_at_the_same_time_all_count_and_lists_go_by_them(api: Api) -> None:
    api.node.submit(tags={"old": "", "kept": "1"}, notes="first", group="g")
    await asyncio.gather(
        label(api, tags=["best"], notes=None), label(api, tags={"fold": 3, "old": None})
    )
    job = (await api.get("/api/jobs/job-1")).json
    assert (job["tags"], job["notes"], job["group"]) == (
        {"kept": "1", "best": "", "fold": "3"},
        "",
        "g",
    )
    counts = {
        "tag=kept&tag=fold=3&group=g&project=default": 1,
        "tag=old": 0,
        "tag=fold=": 0,
        "group=": 0,
        "project=vision": 0,
    }
    assert {
        query: len((await api.get(f"/api/jobs?{query}")).json["jobs"]) for query in counts
    } == counts


@pytest.mark.parametrize("tags", [{"": "a"}, {"a": "b" * 129}, {"a": [1]}, list(range(33)), None])
async def test_bad_tags_change_nothing(api: Api, tags: Any) -> None:
    before = api.node.job(api.node.submit())
    reply = await label(api, tags=tags, notes="new")
    assert reply.status in (400, 422)
    assert reply.json["detail"].startswith("tags")
    assert api.node.job("job-1") == before


@pytest.mark.parametrize(
    ("body", "removed"),
    [
        ({"status": "failed"}, ["try-1"]),
        ({"status": ["COMPLETED", "FAILED"], "older_than_s": 3600}, ["try-1", "try-2"]),
        ({"name": "try"}, ["try"]),
        ({"name": "try-*", "tags": ["draft"]}, ["try-2"]),
        ({"all": True}, ["try-1", "try-2", "try"]),
    ],
)
async def test_a_purge_removes_what_its_dry_run_names_and_no_active_job(
    api: Api, body: Any, removed: list[str]
) -> None:
    api.node.submit(name="try")
    add(
        api.node,
        ended("try-1"),
        ended("try-2", {}, tags=["draft"]),
        ended("try", {}, at=time.time()),
    )
    before = set(api.node.state().jobs)
    assert (await purge(api, **body, dry_run=True)).json["removed"] == removed
    assert (await purge(api, **body)).json == {
        "removed": removed,
        "count": len(removed),
        "dry_run": False,
    }
    assert set(api.node.state().jobs) == before - set(removed)


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"status": []},
        {"status": ""},
        {"status": None},
        {"status": "RUNNING"},
        {"name": ""},
        {"group": ""},
        {"tags": []},
        {"all": False},
        {"all": True, "dryrun": True},
        {"older_than_s": -1},
    ],
)
async def test_nothing_is_purged_by_accident(api: Api, body: Any) -> None:
    add(api.node, ended("kept"))
    assert (await purge(api, **body)).status == 400
    assert "kept" in api.node.state().jobs


async def test_a_retry_finishes_a_purge_of_thousands_and_names_them_all(api: Api) -> None:
    node, names = api.node, [f"job-{number}" for number in range(10 * PURGE_BATCH)]
    add(node, *map(ended, names))
    faults = [None, Unavailable("There is no leader.")]
    node.replica.listen(lambda *_: setattr(node, "fault", faults.pop(0) if faults else None))
    key = {"Idempotency-Key": "once"}
    assert f"after {2 * PURGE_BATCH} jobs" in (await purge(api, key, all=True)).json["detail"]
    assert (await purge(api, key, all=True)).json["removed"] == names
    add(node, ended("later"))
    again = await purge(api, key, all=True)
    assert (again.json["removed"], again.headers["Idempotent-Replayed"]) == (names, "true")
    assert "different request" in (await purge(api, key, name="later")).json["detail"]
    assert list(node.state().jobs) == ["later"]


async def test_a_purge_stays_where_the_caller_may_submit(api: Api) -> None:
    for name in ("vision", "speech", "text"):
        add_project(api.node, name)
        add(api.node, ended(name, project=name))
    headers = headers_of(api.node, vision=Role.SUBMIT, speech=Role.READ)
    assert (await purge(api, headers, project="speech")).status == 403
    assert (await purge(api, headers, project="text")).status == 404
    for dry_run in (True, False):
        assert (await purge(api, headers, all=True, dry_run=dry_run)).json["removed"] == ["vision"]


@pytest.mark.parametrize("age_s", [math.inf, math.nan])
async def test_an_age_that_json_cannot_hold_does_not_widen_a_purge(api: Api, age_s: float) -> None:
    async with AsyncClient(api.base) as client:
        with pytest.raises(InvalidRequest, match="older_than_s"):
            await client.purge(status="FAILED", older_than_s=age_s)


async def test_a_parameter_that_the_log_cannot_hold_is_refused(api: Api) -> None:
    refused = await api.call("POST", "/api/jobs", json={"params": {"flops": 10**25}})
    assert refused.status == 422
    assert "params" in refused.json["detail"]
