"""How ``after`` and ``continues`` name a job, and that they reach none of another project."""

from __future__ import annotations

import pytest

from distroml.commands import CancelJob
from tests.http.access.tenants import JOB, MARKER, Tenants
from tests.http.access.test_outsiders import plain, submit
from tests.http.node import Api, Reply

SCRIPT = {"script": "python /shared/t.py"}


@pytest.mark.parametrize("field", ["after", "continues"])
@pytest.mark.parametrize("named", [JOB, MARKER])
async def test_a_foreign_job_is_as_good_as_none(tenants: Tenants, field: str, named: str) -> None:
    refused = await submit(tenants, **SCRIPT, **{field: named})
    assert (refused.status, refused.json["field"]) == (422, field)
    tenants.forget_vision()
    assert plain(refused) == plain(await submit(tenants, **SCRIPT, **{field: named}))


async def test_a_member_of_both_projects_is_told_why_not(tenants: Tenants) -> None:
    refused = await submit(tenants, "root", project="speech", after=JOB)
    assert "is in project 'vision', not in 'speech'" in refused.json["detail"]


async def test_names_and_prefixes_become_ids(api: Api) -> None:
    async def follow(reference: str, key: str = "") -> Reply:
        headers = {"Idempotency-Key": key} if key else {}
        return await api.call("POST", "/api/jobs", json={"after": reference}, headers=headers)

    api.node.submit("first-1", name="prep")
    made = await follow("prep", key="k")
    assert made.json["reason"] == "waiting for job first-1 (prep) to complete"
    assert (await follow("fir")).json["spec"]["after"] == "first-1"
    api.node.submit("first-2", name="prep")
    for reference in ("prep", "fir"):
        assert "first-2 (QUEUED), first-1 (QUEUED)" in (await follow(reference)).json["detail"]
    assert (await follow("prep", key="k")).json["job_id"] == made.json["job_id"]
    api.node.apply(CancelJob(job_id="first-1", reason="asked"))
    assert (await follow("prep")).json["spec"]["after"] == "first-2"
