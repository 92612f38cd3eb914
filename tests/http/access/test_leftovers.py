"""The files of deleted jobs are seen and freed by their own project only."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.consensus.handlers import change
from distroml.model import commands as c
from distroml.spec import InitFrom
from tests.builders import imports, submit
from tests.http.access.rules import MARKER
from tests.http.access.tenants import Tenants
from tests.http.node import Reply
from tests.runtime.checkpoint.shards import JOB

LIST, FREE = "/api/checkpoints/leftovers", "/api/checkpoints/free"


async def test_outsiders_can_neither_list_nor_free_leftovers(tenants: Tenants) -> None:
    for job_id in ("idle", "used"):
        found = imports(job_id, 1)
        there = replace(found.checkpoints[0], directory=f"{job_id}/run/checkpoints/ckpt_step_1")
        spec = replace(found.spec, project="vision")
        tenants.node.apply(replace(found, spec=spec, checkpoints=(there,)))
    tenants.node.apply(submit("user", project="vision", init_from=InitFrom(job="used")))
    for job_id in ("idle", "used"):
        tenants.node.apply(c.RemoveJob(job_id=job_id))

    async def listed(caller: str) -> list[tuple[str, int]]:
        reply = await tenants.api.call("GET", LIST, headers=tenants.headers[caller])
        return [(one["job_id"], one["size_bytes"]) for one in reply.json["leftovers"]]

    async def free(caller: str, **body: object) -> Reply:
        return await tenants.api.call("POST", FREE, json=body, headers=tenants.headers[caller])

    assert await listed("outsider") == []
    assert (await free("outsider", jobs=["idle"])).status == 404
    assert (await free("outsider", all=True)).json["jobs"] == []
    assert (await free("submit")).status == 400
    assert (await free("submit", jobs=["used"])).status == 409
    assert await listed("read") == [("idle", 100), ("used", 100)]
    freed = await free("submit", all=True)
    assert freed.json == {
        "jobs": ["idle"],
        "size_bytes": 100,
        "in_use": ["used"],
        "awaits_confirmation": False,
    }
    assert await listed("read") == [("idle", 0), ("used", 100)]


@pytest.mark.parametrize("evicted", [False, True])
async def test_only_members_read_what_a_job_has_left(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch, evicted: bool
) -> None:
    async def status(caller: str, path: str, method: str = "GET") -> int:
        reply = await tenants.api.call(
            method, f"/api/jobs/{JOB}{path}", headers=tenants.headers[caller]
        )
        return reply.status

    if evicted:
        monkeypatch.setattr(change, "MAX_ENDED_BYTES", 1)
    tenants.node.apply(c.CancelJob(job_id=JOB, reason="done"))
    if not evicted:
        tenants.node.apply(c.RemoveJob(job_id=JOB))
    assert JOB not in tenants.node.state().jobs
    for path in ("/files", "/files/train.py", "/checkpoints", "/checkpoints/100/export"):
        assert (await status("submit", path), await status("outsider", path)) == (200, 404), path
    for path in ("", "/metrics", "/incidents", "/timeline", "/logs"):
        assert await status("read", path) == (200 if evicted else 404), path
        assert await status("outsider", path) == 404, path
    assert await status("read", "/checkpoints/100/verify", "POST") == 403
    removals = [await status(caller, "", "DELETE") for caller in ("outsider", "read", "submit")]
    assert removals == [404, 403, 204 if evicted else 404]


async def test_a_name_means_an_evicted_job_unless_a_listed_one_has_it(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def listed(caller: str, query: str) -> list[str]:
        reply = await tenants.api.call("GET", f"/api/jobs?{query}", headers=tenants.headers[caller])
        return [job["job_id"] for job in reply.json["jobs"]]

    tenants.node.apply(c.RemoveJob(job_id=f"{MARKER}-ended"))
    monkeypatch.setattr(change, "MAX_ENDED_BYTES", 1)
    tenants.node.apply(c.CancelJob(job_id=JOB, reason="done"))
    assert await listed("read", f"name={MARKER}") == [f"{MARKER}-waiting"]
    tenants.node.apply(c.CancelJob(job_id=f"{MARKER}-waiting", reason="done"))
    tenants.node.apply(c.RemoveJob(job_id=f"{MARKER}-waiting"))
    assert await listed("read", f"name={MARKER}") == [JOB]
    assert JOB in await listed("read", "evicted=true")
    assert await listed("outsider", "evicted=true") == []
    spec = {"project": "vision", "init_from": {"job": MARKER, "weights_only": True}}
    reply = await tenants.api.call(
        "POST", "/api/jobs", json=spec, headers=tenants.headers["submit"]
    )
    assert tenants.node.job(reply.json["job_id"]).initial.step == 200
