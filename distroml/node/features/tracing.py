"""Sets up tracing of requests, jobs and incidents if ``otlp_endpoint`` is set."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from distroml import __version__
from distroml.consensus.replica import Replica
from distroml.errors import ConfigError
from distroml.node.config.checked import OTLP_FROM_ENV, NodeConfig
from distroml.runtime.coordinator.traces.incidents import IncidentWatch
from distroml.runtime.coordinator.traces.jobs import JobWatch

if TYPE_CHECKING:
    from distroml.node.features.otlp import TraceExport

TRACES_PATH: Final = "/v1/traces"
PROTOCOL: Final = "http/protobuf"
_PROTOCOL_VARIABLES = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
EXTRA_HINT: Final = (
    "otlp_endpoint is set, and traces need OpenTelemetry, which is not installed here: "
    "pip install '.[tracing]' in DistroML's repository, or leave otlp_endpoint out."
)


def start_tracing(
    config: NodeConfig, incarnation: int, replica: Replica, environ: Mapping[str, str]
) -> TraceExport | None:
    """Start tracing jobs and recoveries. Return the exporter, or None if tracing is off.

    Args:
        environ: used only to check the OTLP protocol. The SDK reads its other variables from the process environment.

    Raises:
        ConfigError: the ``tracing`` extra is not installed, or an ``OTEL_*`` variable is invalid or unsupported.
    """
    endpoint = config.settings.otlp_endpoint
    if not endpoint:
        return None
    resource = {
        "service.name": "distroml",
        "service.namespace": config.settings.cluster_id,
        "service.instance.id": config.name,
        "service.version": __version__,
    }
    export = _open(endpoint, environ, resource)
    watch = IncidentWatch(config.name, incarnation, lambda: replica.state, export.send)
    replica.listen(watch.on_applied)
    jobs = JobWatch(config.name, incarnation, lambda: replica.state, export.send_of_job)
    replica.listen(jobs.on_applied)
    return export


def _open(endpoint: str, environ: Mapping[str, str], resource: Mapping[str, str]) -> TraceExport:
    try:
        from distroml.node.features.otlp import TraceExport
    except ImportError:
        raise ConfigError(EXTRA_HINT, field="otlp_endpoint") from None
    name = next((variable for variable in _PROTOCOL_VARIABLES if environ.get(variable)), None)
    if name is not None and environ[name] != PROTOCOL:
        raise ConfigError(
            f"{name} is '{environ[name]}', but traces are exported by {PROTOCOL} only; "
            "set it so, or leave it out, and name the collector's port for HTTP (usually 4318)."
        )
    try:
        return TraceExport(traces_url(endpoint), resource, __version__)
    except (ValueError, OSError) as error:
        raise ConfigError(
            f"OpenTelemetry cannot be configured from the OTEL_* variables: {error}."
        ) from None


def traces_url(endpoint: str) -> str | None:
    """Return the OTLP traces URL for a base URL, or None to defer to the ``OTEL_*`` variables."""
    if endpoint == OTLP_FROM_ENV:
        return None
    return endpoint.rstrip("/").removesuffix(TRACES_PATH) + TRACES_PATH
