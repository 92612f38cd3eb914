"""A self-test leaves no job behind."""

from __future__ import annotations

import asyncio

from distroml.sdk.selftest.hardware import NodeCapacity
from distroml.sdk.selftest.jobs import Jobs


class SlowCluster:
    """A fake cluster that receives a submission at once, but lists the job only after it is committed."""

    def __init__(self) -> None:
        self.asked, self.committed = asyncio.Event(), asyncio.Event()
        self.job = {"job_id": "job-1", "status": "QUEUED", "project": "p", "submitted_by": "u"}
        self.calls: list[str] = []

    async def upload_code(self, package) -> str:
        return "code"

    async def submit(self, document) -> dict:
        self.asked.set()
        await self.committed.wait()
        return self.job

    async def jobs(self, **choice) -> dict:
        return {"jobs": [self.job] if self.committed.is_set() else [], "next_cursor": None}

    async def cancel(self, job_id: str) -> None:
        self.calls.append(f"cancel {job_id}")

    async def remove(self, job_id: str) -> None:
        self.calls.append(f"remove {job_id}")


async def test_a_job_whose_submission_was_interrupted_is_removed() -> None:
    cluster = SlowCluster()
    jobs, place = Jobs(cluster, None), NodeCapacity(name="a", alias="node-1", room=1)
    submitting = asyncio.create_task(jobs.submit("probe", [place], 1, {}))
    await cluster.asked.wait()
    submitting.cancel()
    asyncio.get_running_loop().call_soon(cluster.committed.set)
    await jobs.clear(keep=())
    assert cluster.calls == ["cancel job-1", "remove job-1"]
