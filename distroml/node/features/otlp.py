"""Exports spans to an OpenTelemetry collector over OTLP/HTTP. Requires the ``tracing`` extra.

Only ``tracing`` imports this, once a user has asked for it. Spans wait in the SDK's bounded queue,
from which its own thread sends them: the event loop never waits for a collector, and what the queue
cannot hold is dropped and logged. Everything but the endpoint is configured by OpenTelemetry's own
``OTEL_*`` variables.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Mapping
from typing import Final

from opentelemetry import trace as otel
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from distroml.http.server.observing import RequestSpan
from distroml.model.jobs.traces import SpanContext
from distroml.runtime.coordinator.traces.incidents import IncidentTrace, Span
from distroml.runtime.coordinator.traces.jobs import JobSpan

SHUTDOWN_S = 2.0
"""How long a stopping node waits for the collector to accept its last spans."""
BATCH_DELAY_MS: Final = 500
"""The export delay, shorter than the SDK's five seconds because a killed node loses queued spans."""

_log = logging.getLogger(__name__)
# This logger warns about each malformed ``tracestate`` header, so any caller could flood the log.
logging.getLogger("opentelemetry.trace.span").setLevel(logging.ERROR)


class TraceExport:
    """Sends traces to an OpenTelemetry collector.

    Args:
        endpoint: the URL to which spans are posted, or None to use the ``OTEL_EXPORTER_OTLP_*`` variables.
        resource: the attributes of this node. ``OTEL_RESOURCE_ATTRIBUTES`` overrides them.

    Raises:
        ValueError, OSError: an ``OTEL_*`` variable is invalid.
    """

    def __init__(self, endpoint: str | None, resource: Mapping[str, str], version: str) -> None:
        self._ids = _GivenIds()
        # Use separate queues, so that a flood of requests cannot evict the spans of jobs.
        job_provider = _provider(endpoint, resource, self._ids)
        request_provider = _provider(endpoint, resource, None)
        self._providers = (job_provider, request_provider)
        self._recoveries = job_provider.get_tracer("distroml.recovery", version)
        self._jobs = job_provider.get_tracer("distroml.job", version)
        self._requests = request_provider.get_tracer("distroml.http", version)

    def send(self, trace: IncidentTrace) -> None:
        """Queue all spans of a recovery."""
        self._ids.trace_id = trace.trace_id
        root = self._begin(self._recoveries, trace.root, otel.INVALID_SPAN)
        for phase in trace.phases:
            _end(self._begin(self._recoveries, phase, root), phase.ended_at)
        _end(root, trace.root.ended_at, trace.error)

    def send_of_job(self, ended: JobSpan) -> None:
        """Queue one span of a job."""
        parent = otel.NonRecordingSpan(_remote(ended.parent))
        _end(self._begin(self._jobs, ended.span, parent), ended.span.ended_at, ended.error)

    def begin_request(
        self, name: str, attributes: dict[str, str], headers: dict[str, str]
    ) -> RequestSpan:
        """Start a server span for a request, continuing the caller's trace if the headers name one."""
        caller = TraceContextTextMapPropagator().extract(headers, Context())
        return _ServerSpan(
            self._requests.start_span(name, caller, otel.SpanKind.SERVER, attributes)
        )

    async def close(self) -> None:
        """Flush queued spans, for ``SHUTDOWN_S`` at most."""
        loop, done = asyncio.get_running_loop(), asyncio.Event()

        def shut_down() -> None:
            for provider in self._providers:
                provider.shutdown()
            with contextlib.suppress(RuntimeError):  # the event loop is already closed
                loop.call_soon_threadsafe(done.set)

        threading.Thread(target=shut_down, name="otlp-shutdown", daemon=True).start()
        try:
            async with asyncio.timeout(SHUTDOWN_S):
                await done.wait()
        except TimeoutError:
            _log.warning("traces that no collector accepted within %g s are lost", SHUTDOWN_S)

    def _begin(self, tracer: otel.Tracer, span: Span, parent: otel.Span) -> otel.Span:
        self._ids.span_id = span.span_id
        return tracer.start_span(
            span.name,
            otel.set_span_in_context(parent, Context()),
            attributes=span.attributes,
            links=[otel.Link(_remote(link)) for link in span.links],
            start_time=_ns(span.began_at),
        )


class _ServerSpan:
    def __init__(self, span: otel.Span) -> None:
        self._span = span

    @property
    def context(self) -> SpanContext | None:
        """The span's context, or None if ``OTEL_SDK_DISABLED`` prevented creating a local span."""
        own = self._span.get_span_context()
        if not own.is_valid or own.is_remote:
            return None
        return SpanContext(own.trace_id, own.span_id, own.trace_flags)

    def end(self, status: int | None) -> None:
        if status is not None:
            self._span.set_attribute("http.response.status_code", status)
        if status is None or status >= 500:
            self._span.set_attribute("error.type", str(status or "connection_closed"))
            self._span.set_status(otel.StatusCode.ERROR)
        self._span.end()


class _GivenIds(IdGenerator):
    """An id generator that returns preset ids, since ours are derived from the replicated state."""

    trace_id = 0
    span_id = 0

    def generate_trace_id(self) -> int:
        return self.trace_id

    def generate_span_id(self) -> int:
        return self.span_id


def _provider(
    endpoint: str | None, resource: Mapping[str, str], ids: IdGenerator | None
) -> TracerProvider:
    provider = TracerProvider(
        resource=Resource.create(dict(resource)).merge(OTELResourceDetector().detect()),
        id_generator=ids,
        shutdown_on_exit=False,
    )
    delay_ms = None if os.environ.get("OTEL_BSP_SCHEDULE_DELAY") else BATCH_DELAY_MS
    exporter = OTLPSpanExporter(endpoint=endpoint)
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=delay_ms))
    return provider


def _remote(context: SpanContext) -> otel.SpanContext:
    flags = otel.TraceFlags(context.flags)
    return otel.SpanContext(context.trace_id, context.span_id, is_remote=True, trace_flags=flags)


def _end(span: otel.Span, at: float, error: str = "") -> None:
    if error:
        span.set_status(otel.StatusCode.ERROR, error)
    span.end(_ns(at))


def _ns(at: float) -> int:
    return round(at * 1e9)
