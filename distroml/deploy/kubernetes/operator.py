"""The operator's process. Kopf watches TrainingJobs, keeps their finalizers and posts events."""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, cast

import aiohttp
import kopf

from distroml.deploy.kubernetes import status
from distroml.deploy.kubernetes.clients import REQUEST_TIMEOUT_S, Cluster, Kubernetes, login
from distroml.deploy.kubernetes.jobs import Jobs
from distroml.deploy.kubernetes.learners import Autoscaler
from distroml.deploy.kubernetes.scaling import Bounds
from distroml.errors import ConfigError, Conflict, DistroMLError, NotFound

GROUP, VERSION, PLURAL = "distroml.io", "v1alpha1", "trainingjobs"
FINALIZER: Final = f"{GROUP}/cancel-job"
MAX_CONCURRENT_JOBS: Final = 16
MAX_BACKOFF_INTERVALS: Final = 12
WATCH_TIMEOUT_S: Final = 300
_log = logging.getLogger(__name__)


@dataclass
class _Memory:
    """The in-memory reconciliation state of one TrainingJob. It is safe to lose on restart."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """The lock that prevents a deletion from overtaking the submission."""
    generation: int = 0
    backoff_intervals: int = 0
    due_s: float = 0.0


class Controller:
    """The kopf handlers that reconcile and finalize TrainingJob resources."""

    def __init__(self, kubernetes: Kubernetes, cluster: Cluster, interval_s: float) -> None:
        self._kubernetes, self._interval_s = kubernetes, interval_s
        self._jobs = Jobs(kubernetes, cluster)
        self._places = asyncio.Semaphore(MAX_CONCURRENT_JOBS)

    async def reconcile(self, body: kopf.Body, memo: Any, **_: Any) -> None:
        """Ensure that the TrainingJob has a job, and copy the job's progress to its status."""
        memory = memo.setdefault("memory", _Memory())
        if body.meta["generation"] == memory.generation and time.monotonic() < memory.due_s:
            return
        async with memory.lock, self._places:
            resource = dict(body)  # copy, since kopf updates the body during awaits
            # Without the finalizer, a deletion could leave the job behind.
            if FINALIZER in body.meta.get("finalizers", ()) and not body.meta.deletion_timestamp:
                await self._reconcile(resource, memory)

    async def finalize(self, body: kopf.Body, memo: Any, **_: Any) -> None:
        """Cancel the job of a deleted TrainingJob. The resource remains until this succeeds."""
        if "completionTime" in body.status:
            return
        async with memo.setdefault("memory", _Memory()).lock, self._places:
            try:
                await self._jobs.cancel(dict(body))
            except DistroMLError as error:
                kopf.warn(body, reason="CancelFailed", message=error.detail)
                delay_s = MAX_BACKOFF_INTERVALS * self._interval_s
                raise kopf.TemporaryError(error.detail, delay=delay_s) from None

    async def _reconcile(self, resource: dict[str, Any], memory: _Memory) -> None:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        try:
            new = status.of_job(resource, await self._jobs.ensure(resource), now)
            memory.backoff_intervals = 0
        except DistroMLError as error:
            # Rejections are retried too, since a missing token, quota or code package may appear later.
            new = status.of_error(resource, error, now)
            memory.backoff_intervals = min(2 * memory.backoff_intervals or 1, MAX_BACKOFF_INTERVALS)
        memory.generation = resource["metadata"]["generation"]
        memory.due_s = time.monotonic() + memory.backoff_intervals * self._interval_s
        if new != resource.get("status"):
            await self._publish(resource, new)

    async def _publish(self, resource: dict[str, Any], new: dict[str, Any]) -> None:
        """Store the resource's new status, and post events for the changes.

        This bypasses kopf's patching so that the write is conditional on the resource version, and events are posted
        only after it has succeeded.
        """
        old, meta = resource.get("status", {}), resource["metadata"]
        path = f"/apis/{GROUP}/{VERSION}/namespaces/{meta['namespace']}/{PLURAL}/{meta['name']}"
        change = {"status": dict.fromkeys(old) | new}  # null removes a field
        try:
            await self._kubernetes.patch(f"{path}/status", resource, change)
        except (Conflict, NotFound):
            return  # the next reconciliation sees the change
        except DistroMLError as error:
            raise kopf.TemporaryError(error.detail, delay=self._interval_s) from None
        for event in status.events(old, new):
            _log.info("%s/%s: %s", meta["namespace"], meta["name"], event.reason)
            kopf.event(kopf.Body(cast(kopf.RawBody, resource)), **event._asdict())


async def operate(
    namespace: str, bounds: Bounds, interval_s: float, health_url: str | None
) -> None:
    """Run the operator until SIGTERM or SIGINT. Raise ConfigError if credentials cannot be read."""
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    for name in ("kopf.objects", "aiohttp.access"):  # these log every timer and probe
        logging.getLogger(name).setLevel("WARNING")
    settings = _settings()
    async with aiohttp.ClientSession() as session, Cluster() as cluster:
        kubernetes = Kubernetes(session, settings)
        # Kopf looks up the custom resource definition only once, and would wait forever without it.
        try:
            await kubernetes.get(f"/apis/{GROUP}/{VERSION}")
        except NotFound:
            raise ConfigError(
                "Kubernetes has no TrainingJobs; apply the manifests first."
            ) from None
        autoscaler = Autoscaler(kubernetes, cluster, namespace, bounds)
        async with asyncio.TaskGroup() as tasks:
            scaling = tasks.create_task(autoscaler.run(interval_s))
            await kopf.operator(
                registry=_registry(Controller(kubernetes, cluster, interval_s), interval_s),
                settings=settings,
                clusterwide=True,
                standalone=True,
                liveness_endpoint=health_url,
            )
            scaling.cancel()


def _registry(controller: Controller, interval_s: float) -> kopf.OperatorRegistry:
    registry, resource = kopf.OperatorRegistry(), (GROUP, VERSION, PLURAL)
    kopf.on.login(registry=registry)(login)
    kopf.on.delete(*resource, id="cancel", registry=registry)(controller.finalize)
    kopf.timer(
        *resource,
        id="reconcile",
        interval=interval_s,
        when=lambda body, **_: not status.is_settled(body),
        registry=registry,
    )(controller.reconcile)
    return registry


def _settings() -> kopf.OperatorSettings:
    settings = kopf.OperatorSettings()
    settings.scanning.disabled = True  # it would need the right to list namespaces and definitions
    settings.persistence.finalizer = FINALIZER
    settings.persistence.progress_storage = kopf.AnnotationsProgressStorage(prefix=GROUP)
    settings.persistence.diffbase_storage = kopf.AnnotationsDiffBaseStorage(prefix=GROUP)
    settings.posting.reporting_component = "distroml-operator"
    settings.posting.reporting_instance = "distroml-operator"
    settings.networking.request_timeout = REQUEST_TIMEOUT_S
    settings.watching.server_timeout = WATCH_TIMEOUT_S
    # How often a deletion checks whether the resource's timer has ended; kopf's default is a minute.
    settings.background.cancellation_polling = 1
    return settings
