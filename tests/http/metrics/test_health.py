"""Anomalies in ``/metrics``, the job's view and what needs attention."""

from __future__ import annotations

import time
from typing import Any
from unittest import mock

from prometheus_client.parser import text_string_to_metric_families

from distroml.http.views.attention import RECENT_ANOMALY_S
from distroml.model import FailureKind
from distroml.model.jobs.health import Remedy
from distroml.model.jobs.incidents import ANOMALIES
from tests.consensus.handlers.test_anomalies import record
from tests.http.metrics.test_tally import commits, running
from tests.http.node import Api


async def series(api: Api, name: str) -> list[tuple[dict[str, Any], float]]:
    families = text_string_to_metric_families((await api.get("/metrics")).body.decode())
    samples = (sample for family in families for sample in family.samples)
    return [(one.labels, one.value) for one in samples if one.name == f"distroml_{name}"]


async def by_kind(api: Api, name: str) -> dict[str, float]:
    return {labels["kind"]: value for labels, value in await series(api, name)}


async def test_counters_start_at_zero_so_that_the_first_increase_shows(api: Api) -> None:
    running(api.node)
    for name in ("anomalies_total", "rollbacks_total", "rolled_back_steps_total"):
        assert await by_kind(api, name) == dict.fromkeys(ANOMALIES, 0)
    assert not await series(api, "job_anomalies_total")


async def test_each_kind_has_its_count_and_its_newest_reason(api: Api) -> None:
    node = api.node
    job_id = running(node)
    commits(node, job_id, 10, 20)
    slow = {"kind": FailureKind.SLOW_HOST}
    for command in (
        record(11, Remedy.NONE, 0, reason="first", **slow),
        record(12, Remedy.NONE, 1, reason='"second"\n' + "x" * 999, **slow),
        record(12, Remedy.NONE, 1, **slow),
        record(35, Remedy.ROLL_BACK, kind=FailureKind.SPIKE, trusted_step=15, skips=((30, 35),)),
    ):
        assert not node.apply(command).error
    assert await by_kind(api, "job_anomalies_total") == {"slow_host": 2, "spike": 1}
    counted = await by_kind(api, "anomalies_total")
    assert (counted["slow_host"], counted["spike"], counted["not_finite"]) == (2, 1, 0)
    assert (await by_kind(api, "rollbacks_total"))["spike"] == 1
    assert (await by_kind(api, "rolled_back_steps_total"))["spike"] == 25
    (host, _), (spike, at) = await series(api, "job_anomaly_timestamp_seconds")
    assert (host["node"], host["reason"][:22], len(host["reason"])) == ("a", 'generation 1: "second"', 300)  # fmt: skip
    assert (spike["node"], at) == ("", node.job(job_id).incidents[0].observed_at)
    assert [value for _, value in await series(api, "job_skipped_steps")] == [6]
    ((marked, _),) = await series(api, "node_marks")
    assert marked == {"node": "a", "kind": "slow_host"}


async def test_a_job_shows_the_steps_that_it_was_told_to_leave_out_and_those_it_found(
    api: Api,
) -> None:
    job_id = api.node.submit(health={"skip_steps": [4, [28, 29]]})
    api.node.run(job_id)
    api.node.apply(record(35, kind=FailureKind.SPIKE, skips=((30, 35),)))
    assert (await api.get(f"/api/jobs/{job_id}")).json["skipped_steps"] == [[4, 4], [28, 35]]


async def test_a_recent_anomaly_needs_attention(api: Api) -> None:
    async def items() -> list[dict[str, Any]]:
        listed = (await api.get("/api/attention")).json["items"]
        return [one for one in listed if one["kind"] == "job_anomaly"]

    running(api.node)
    with mock.patch("tests.http.node.time", time=lambda: time.time() - RECENT_ANOMALY_S - 1):
        api.node.apply(record(11))
    assert not await items()
    api.node.apply(record(12, reason="it is slow", kind=FailureKind.SLOW_HOST))
    (item,) = await items()
    assert (item["severity"], item["problem"]) == ("warning", "generation 1: it is slow")
