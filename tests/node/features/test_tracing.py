"""Traces of recoveries on their way to a collector: what arrives, and that nobody waits for it."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.consensus.replica import Replica
from distroml.errors import ConfigError
from distroml.local_cluster import LocalCluster
from distroml.node.config.checked import load
from distroml.node.features import otlp
from distroml.node.features.otlp import TraceExport
from distroml.node.features.tracing import start_tracing, traces_url
from distroml.runtime.coordinator.traces.incidents import IncidentTrace, Span
from tests.consensus.live import until
from tests.integration.jobs import endless_spec, until_step
from tests.node.collector import Collector
from tests.warm.client import warm


def trace(number: int = 1, error: str = "") -> IncidentTrace:
    root = Span("recovery", 7, 100.0, 103.0, {"distroml.job.id": "j", "ranks": (1, 2)})
    phases = (Span("detect", 8, 100.0, 100.5), Span("decide", 9, 100.5, 103.0))
    return IncidentTrace(trace_id=number, root=root, phases=phases, error=error)


def values(attributes) -> dict[str, object]:  # type: ignore[no-untyped-def]
    return {one.key: one.value.string_value for one in attributes if one.value.string_value}


@pytest.mark.integration
async def test_a_collector_gets_the_spans_by_http(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer x")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment=test,team=us")
    monkeypatch.setenv("OTEL_SERVICE_NAME", "training")
    resource = {"service.name": "distroml", "service.instance.id": "a"}
    export = TraceExport(traces_url(collector.url), resource, "1")
    export.send(trace(0xABC, error="it failed"))
    await export.close()
    ((path, headers, request),) = collector.requests
    assert path == "/v1/traces"
    assert {name.lower(): value for name, value in headers.items()}["authorization"] == "Bearer x"
    told = values(request.resource_spans[0].resource.attributes)
    assert told["service.instance.id"] == "a"
    assert (told["team"], told["service.name"]) == ("us", "training")
    spans = {span.name: span for span in collector.spans}
    assert set(spans) == {"recovery", "detect", "decide"}
    root = spans["recovery"]
    assert (root.trace_id, root.span_id) == ((0xABC).to_bytes(16, "big"), (7).to_bytes(8, "big"))
    assert (root.start_time_unix_nano, root.end_time_unix_nano) == (100 * 10**9, 103 * 10**9)
    assert (root.parent_span_id, root.status.message) == (b"", "it failed")
    ranks = next(one for one in root.attributes if one.key == "ranks")
    assert [one.int_value for one in ranks.value.array_value.values] == [1, 2]
    for name in ("detect", "decide"):
        assert spans[name].parent_span_id == root.span_id
        assert spans[name].trace_id == root.trace_id
        assert spans[name].status.message == ""
    assert spans["detect"].end_time_unix_nano == 100_500_000_000


async def test_nobody_waits_for_a_collector_that_does_not_answer(
    collector: Collector, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(otlp, "SHUTDOWN_S", 0.05)
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "6")
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "3")
    collector.may_answer.clear()
    export = TraceExport(traces_url(collector.url), {}, "1")
    export.send(trace())
    await until(collector.asked.is_set, "the collector to be asked")
    for number in range(2, 50):
        export.send(trace(number))  # returns, though nothing leaves
    assert collector.requests == []
    await export.close()
    assert collector.requests == []
    assert "traces that no collector accepted" in caplog.text
    assert re.search("Queue (is )?full", caplog.text)
    collector.may_answer.set()
    await until(lambda: len(collector.requests) > 0, "the collector to answer")


@pytest.mark.integration
def test_without_the_setting_there_is_no_export_and_nothing_is_imported() -> None:
    code = (
        "import sys, distroml.node.features.tracing as t; from distroml.node.config.checked import load;"
        "from distroml.consensus.replica import Replica;"
        "assert t.start_tracing(load([], {}), 1, Replica(), {}) is None;"
        "assert not [m for m in sys.modules if m.startswith('opentelemetry')]"
    )
    environ = os.environ | {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:1"}
    subprocess.run([sys.executable, "-c", code], check=True, env=environ)


@pytest.mark.integration
def test_a_node_without_the_extra_does_not_start_and_names_it(tmp_path: Path) -> None:
    code = (
        "import sys; sys.modules['opentelemetry'] = None\n"
        "from distroml.node import main\n"
        f"main(['--name', 'a', '--data-dir', {str(tmp_path)!r}, '--http', '127.0.0.1:19999',"
        " '--otlp-endpoint', 'http://127.0.0.1:4318'])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 2, done.stderr
    assert "pip install '.[tracing]' in DistroML's repository" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("variables", "told"),
    [
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "OTEL_EXPORTER_OTLP_PROTOCOL is 'grpc'"),
        ({"OTEL_BSP_MAX_QUEUE_SIZE": "0"}, "from the OTEL_* variables"),
    ],
)
def test_what_opentelemetry_cannot_do_is_refused(
    variables: dict[str, str], told: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    config = load(["--otlp-endpoint", "env"], {})
    with pytest.raises(ConfigError) as caught:
        start_tracing(config, 1, Replica(), os.environ)
    assert told in caught.value.detail


@pytest.mark.parametrize("base", ["http://c:4318", "http://c:4318/", "http://c:4318/v1/traces"])
def test_the_path_of_traces_is_added_to_a_base(base: str) -> None:
    assert traces_url(base) == "http://c:4318/v1/traces"
    assert traces_url("env") is None


@pytest.mark.slow
async def test_a_killed_worker_leaves_one_trace_of_the_whole_stack(
    collector: Collector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTROML_OTLP_ENDPOINT", "env")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    async with (
        LocalCluster(tmp_path, **warm(nodes=3, slots=1)) as cluster,
        cluster.client() as client,
    ):
        job_id = (await client.submit(endless_spec(workers=2)))["job_id"]
        job = await until_step(cluster, client, job_id, 20)
        os.kill(job["workers"][1]["pid"], signal.SIGKILL)
        await cluster.until(
            lambda: asyncio.sleep(0, collector.spans),
            lambda spans: any(span.name == "recovery" for span in spans),
            "the trace to arrive",
        )
        (incident,) = (await client.incidents(job_id))["incidents"]
        await client.cancel(job_id)
    spans = collector.spans
    (root,) = [span for span in spans if span.name == "recovery"]
    phases = {span.name: span for span in spans if span.parent_span_id == root.span_id}
    assert sum(span.trace_id == root.trace_id for span in spans) == 1 + len(phases), (
        "one node told it, once"
    )
    lasted_ms = {
        name: (span.end_time_unix_nano - span.start_time_unix_nano) / 1e6
        for name, span in phases.items()
    }
    assert set(lasted_ms) >= {"detect", "decide", "rendezvous", "restore", "first_step"}
    told = incident["phases_ms"]
    assert lasted_ms == {
        name: pytest.approx(told[name], abs=0.2) for name in told if name != "total"
    }
