"""How ``after`` and ``continues`` name a job, and that they reach none of another project."""

from __future__ import annotations

import pytest

from distroml.client.lookup import Use, choose
from distroml.errors import InvalidRequest
from distroml.model import FolderPart, JobStatus
from distroml.model.commands import CancelJob, CommitFolder, FinishRun
from tests.http.access.tenants import JOB, MARKER, Tenants
from tests.http.access.test_outsiders import plain, submit
from tests.http.node import Api, Reply

SCRIPT = {"script": "python /shared/t.py"}


@pytest.mark.parametrize("field", ["after", "continues"])
@pytest.mark.parametrize("named", [JOB, MARKER])
async def test_job_of_another_project_looks_like_a_missing_job(
    tenants: Tenants, field: str, named: str
) -> None:
    refused = await submit(tenants, **SCRIPT, **{field: named})
    assert (refused.status, refused.json["field"]) == (422, field)
    tenants.forget_vision()
    assert plain(refused) == plain(await submit(tenants, **SCRIPT, **{field: named}))


async def test_a_member_of_both_projects_is_told_why_not(tenants: Tenants) -> None:
    refused = await submit(tenants, "root", project="speech", after=JOB)
    assert "is in project 'vision', not in 'speech'" in refused.json["detail"]


def ran(api: Api, job_id: str, *, saves: bool = True) -> None:
    api.node.run(job_id)
    if saves:
        part = FolderPart(node="a", node_rank=0, sequence=1, tree="ab" * 32)
        save = CommitFolder(job_id=job_id, generation=1, since=1, base="", node_count=1, part=part)
        assert not api.node.apply(save).error
    api.node.apply(FinishRun(job_id=job_id, generation=1, status=JobStatus.COMPLETED, reason="ok"))


@pytest.mark.parametrize("field", ["after", "continues"])
@pytest.mark.parametrize("started", [False, True])
async def test_a_name_passes_over_a_job_that_had_no_files_to_continue(
    api: Api, field: str, started: bool
) -> None:
    async def meant() -> tuple[str, str]:
        jobs = (await api.get("/api/jobs")).json["jobs"]
        reply = await api.call("POST", "/api/jobs", json={"after": "train"})
        shown = choose("train", jobs, Use.CONTINUE, None, lambda _: None)
        return reply.json.get("detail") or reply.json["spec"]["after"], shown["job_id"]

    api.node.submit("prep", name="prep", **SCRIPT)
    ran(api, "prep")
    api.node.submit("old", name="train", **SCRIPT, **{field: "prep"})
    if started:
        ran(api, "old", saves=False)
    else:
        api.node.apply(CancelJob(job_id="old", reason="asked"))
    api.node.submit("new", name="train", continues="old", **SCRIPT)
    ran(api, "new")
    assert await meant() == ("new", "new")
    api.node.submit("other", name="train", **SCRIPT, **{field: "prep"})
    ran(api, "other")
    assert (
        "matches 2 jobs"
        in (await api.call("POST", "/api/jobs", json={"after": "train"})).json["detail"]
    )
    with pytest.raises(InvalidRequest, match="ambiguous"):
        await meant()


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
