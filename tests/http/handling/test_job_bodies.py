"""A kept answer is what would be made anew, and the description allows what is in it."""

from __future__ import annotations

import math

import jsonschema_rs
import msgspec
import pytest

from distroml.http.handling import job_bodies
from distroml.http.handling.job_bodies import JobBodies
from distroml.http.views.jobs import facts_of, job_view
from distroml.model.commands import CancelJob
from distroml.runtime.history.newest import Newest
from tests.http.node import Api, MemoryNode
from tests.http.runs import add, ended


def test_each_change_shows_at_once(node: MemoryNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 1000.0)
    bodies, job_id, metrics = JobBodies(node), node.submit(), [Newest()]
    changes = (
        lambda: None,
        lambda: node.waits_for.update({job_id: "no slot is free"}),
        lambda: node.run(job_id),
        lambda: node.report(job_id, step=7, epoch=1),
        lambda: metrics.append(Newest(7, 1, {"loss": math.nan})),
        node.reports.clear,
        lambda: node.apply(CancelJob(job_id=job_id, reason="enough")),
        lambda: metrics.append(Newest(8, 1, {"loss": 0.5})),
    )
    seen = set()
    for change in changes:
        change()
        job, newest = node.job(job_id), metrics[-1]
        anew = job_view(job, facts_of(node.observed()), newest, 1000.0, node.waiting)
        seen.add(body := bodies.of(job, newest))
        assert body == msgspec.json.encode(anew)
        assert bodies.of(job, newest) is body
    assert len(seen) == len(changes)


def test_the_oldest_body_makes_room(node: MemoryNode, monkeypatch: pytest.MonkeyPatch) -> None:
    bodies, (a, b, c) = JobBodies(node), map(ended, "abc")
    first, second = bodies.of(a, Newest()), bodies.of(b, Newest())
    monkeypatch.setattr(job_bodies, "MAX_BYTES", len(first + second))
    bodies.of(c, Newest())
    assert bodies.of(b, Newest()) is second
    assert bodies.of(a, Newest()) is not first


async def test_metrics_that_are_not_finite_match_the_description(api: Api) -> None:
    add(api.node, ended("diverged", {"loss": math.nan, "norm": math.inf}))
    components = (await api.get("/openapi.json")).json["components"]
    for path, kind in {
        "/api/jobs/diverged": "JobView",
        "/api/jobs/diverged/metrics": "MetricsView",
    }.items():
        answer = await api.get(path)
        assert b'"norm":null' in answer.body
        schema = {"$ref": f"#/components/schemas/{kind}", "components": components}
        jsonschema_rs.validate(schema, answer.json)
