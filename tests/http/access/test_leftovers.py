"""The files of deleted jobs are seen and freed by their own project only."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.model import commands as c
from distroml.spec import InitFrom
from tests.builders import imports, submit
from tests.http.access.tenants import Tenants
from tests.http.node import Reply

LIST, FREE = "/api/checkpoints/leftovers", "/api/checkpoints/free"


async def test_outsiders_neither_see_nor_free_them(tenants: Tenants) -> None:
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
    assert freed.json == {"jobs": ["idle"], "size_bytes": 100, "in_use": ["used"]}
    assert await listed("read") == [("idle", 0), ("used", 100)]
