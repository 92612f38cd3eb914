"""The route of a job's timeline. What it says is tested with the recording."""

from __future__ import annotations

from tests.builders import fail
from tests.http.node import Api
from tests.http.streams.test_streams import running


async def test_a_timeline_has_periods_places_and_goodput(api: Api) -> None:
    job_id = running(api.node)
    api.node.apply(fail(job_id, 1))
    timeline = (await api.get(f"/api/jobs/{job_id}/timeline")).json
    parts = [one["part"] for one in timeline["periods"]]
    assert parts == ["queued", "starting", "training", "waiting"]
    assert timeline["generations"][0]["placed"] == [{"first_rank": 0, "last_rank": 1, "node": "a"}]
    assert timeline["failures"][0]["kind"] == "exit"
    assert 0 <= timeline["goodput"] < 1
    assert (await api.get("/api/jobs/job-none/timeline")).status == 404
