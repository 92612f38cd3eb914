"""The routes under /jobs, and through them summaries and streams of log lines."""

from __future__ import annotations

import math
from typing import Any

import pytest
from msgspec import convert
from msgspec.structs import replace

from distroml.http.streams import messages
from distroml.http.views.jobs import JobView
from distroml.http.views.summaries import summary_of
from tests.http.node import Api, log_line, metric
from tests.http.runs import add, ended


@pytest.mark.parametrize(
    ("body", "workers", "fewest"),
    [
        ({"world_size": 4}, 4, 1),
        ({"world_size": 4, "resources": {"workers": 4}}, 4, None),
        ({"world_size": 2.0, "script": "python /train.py"}, 2, None),
        ({"resources": {"workers": 3}}, 3, None),
    ],
)
async def test_a_job_lives_under_jobs(
    api: Api, body: Any, workers: int, fewest: int | None
) -> None:
    reply = await api.call("POST", "/jobs", json=body)
    job, path = reply.json, reply.headers["Location"]
    assert (job["world_size"], job["spec"]["resources"]["min_workers"]) == (workers, fewest)
    assert path == f"/jobs/{job['job_id']}"
    for read in ("/jobs", "/jobs/summaries", path, f"{path}/summary", f"{path}/logs"):
        assert (await api.get(read)).json == (await api.get(f"/api{read}")).json
    assert (await api.call("POST", f"{path}/stop")).json["outcome"] == "STOPPED"
    assert (
        await api.call("POST", "/jobs/purge", json={"status": "STOPPED", "dry_run": True})
    ).json["count"] == 1
    assert (await api.call("DELETE", path)).status == 204


@pytest.mark.parametrize("size", [0, 1025, 1.5, "four", True, None, 2])
async def test_a_wrong_world_size_is_named(api: Api, size: Any) -> None:
    reply = await api.call("POST", "/jobs", json={"world_size": size, "resources": {"workers": 1}})
    assert (reply.status, reply.json["field"]) == (422, "world_size")


async def test_a_summary_follows_a_job(api: Api) -> None:
    job_id = api.node.submit(resources={"workers": 2})
    queued = (await api.get(f"/jobs/{job_id}/summary")).json
    assert {queued[name] for name in ("steps_per_s", "eta_s", "elapsed_s", "loss", "progress")} == {
        None
    }
    api.node.run(job_id)
    api.node.report(job_id, step=25)
    api.node.history.add(job_id, metric(25, val_loss=0.9, train_loss=0.7))
    running = (await api.get(f"/jobs/{job_id}/summary")).json
    assert (running["step"], running["progress"], running["loss"]) == (25, 0.25, 0.7)
    assert running["eta_s"] is not None


async def test_steps_before_a_restart_do_not_raise_the_rate_of_a_script(api: Api) -> None:
    job_id = api.node.submit(script="python train.py")
    api.node.run(job_id)
    api.node.report(job_id, step=1000)
    job = api.node.job(job_id)
    view = convert((await api.get(f"/jobs/{job_id}")).json, JobView)
    assert job.generation is not None
    for number, rate in ((1, 100), (2, None)):
        generation = replace(job.generation, number=number, running_at=50.0)
        assert summary_of(replace(job, generation=generation), view, 60.0).steps_per_s == rate


async def test_summaries_of_ended_jobs_come_in_pages(api: Api) -> None:
    add(api.node, ended("old", {"loss": math.inf}), ended("new"))
    cursor = (await api.get("/jobs/summaries?limit=1")).json["next_cursor"]
    [old] = (await api.get(f"/jobs/summaries?cursor={cursor}")).json["summaries"]
    assert (old["steps_per_s"], old["elapsed_s"], old["not_finite"]) == (
        10,
        10,
        {"loss": "Infinity"},
    )


async def test_a_log_stream_ends_only_after_the_lines_that_its_node_had_missed(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    missed = [metric(1), log_line("of zero"), log_line("of one", rank=1)]

    async def fetch(job_id: str) -> None:
        api.node.history.records[job_id] = missed

    monkeypatch.setattr(messages, "END_SETTLE_S", 0.01)
    monkeypatch.setattr(api.node.history, "caught_up", fetch)
    add(api.node, ended("over"))
    text = (await api.get("/jobs/over/logs/stream?rank=1")).body.decode()
    assert [line for line in text.splitlines() if line.startswith("event")] == [
        "event: log",
        "event: end",
    ]
    assert "of one" in text
