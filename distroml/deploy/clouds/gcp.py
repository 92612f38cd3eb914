"""Creates, lists and deletes a pool's Compute Engine instances, using its instance template."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlencode

from msgspec import Struct

from distroml.deploy.clouds import calls, rest
from distroml.deploy.clouds.calls import (
    POOL_TAG,
    CloudHost,
    CloudRequestFailed,
    host_in,
    refusal,
    tags_of,
)
from distroml.model.nodes.provider_calls import HostAnswer

_SHORTAGES: Final = (
    "IP_SPACE_EXHAUSTED",
    "QUOTA_EXCEEDED",
    "ZONE_RESOURCE_POOL_EXHAUSTED",
    "quotaExceeded",
)
"""Prefixes of the error codes that indicate a capacity or quota shortage."""
_EXISTS: Final = ("RESOURCE_ALREADY_EXISTS", "alreadyExists")


class GcpSettings(Struct, frozen=True, tag_field="cloud", tag="gcp"):
    cluster_id: str
    project: str
    zones: tuple[str, ...]
    metadata: str
    compute: str
    bucket: str


class Gcp:
    """The ``Cloud`` implementation for GCP, authenticated by this machine's service account.

    A host's id has the form ``zones/ZONE/instances/NAME``.
    """

    def __init__(self, settings: GcpSettings, pool: str) -> None:
        self._settings, self._pool = settings, pool
        self._project = f"{settings.compute}/compute/v1/projects/{settings.project}"
        self._headers = rest.authorization(
            f"{settings.metadata}/computeMetadata/v1/instance/service-accounts/default/token",
            {"Metadata-Flavor": "Google"},
        )

    def read(self, key: str) -> bytes:
        return rest.send("GET", f"{self._settings.bucket}/{key}", self._headers).body()

    def hosts(self) -> list[CloudHost]:
        """List the pool's instances in all of the cluster's zones, since the pool may have moved."""
        return [
            CloudHost(
                name,
                f"zones/{zone}/instances/{instance['name']}",
                is_leaving=instance["status"] == "STOPPING",
            )
            for zone in self._settings.zones
            for instance in self._instances(zone)
            if (name := host_in(instance.get("labels", {}), self._settings.cluster_id, self._pool))
        ]

    def create(self, name: str, machine: dict[str, Any], script: str) -> HostAnswer:
        cluster_id, zone = self._settings.cluster_id, f"zones/{machine['zone']}"
        metadata = {"enable-oslogin": "TRUE", "startup-script": script}
        body = {
            "name": f"{cluster_id}-host-{name}",  # the voters' role is limited to this prefix
            "labels": tags_of(cluster_id, self._pool, name),
            "metadata": {
                "items": [{"key": key, "value": value} for key, value in metadata.items()]
            },
        }
        query = urlencode({"sourceInstanceTemplate": machine["template"]})
        response = self._send("POST", f"{zone}/instances?{query}", body)
        error = self._outcome(zone, response.document()) if response.is_ok else _error(response)
        if error is None or error[0] in _EXISTS:
            return HostAnswer(name=name, state="exists", id=f"{zone}/instances/{body['name']}")
        return refusal(name, *error, is_shortage=error[0].startswith(_SHORTAGES))

    def terminate(self, host: CloudHost) -> HostAnswer:
        response = self._send("DELETE", host.id)
        if response.is_ok or response.status == 404:
            return HostAnswer(name=host.name, state="gone")
        return refusal(host.name, *_error(response))

    def _instances(self, zone: str) -> Iterator[dict[str, Any]]:
        query = {"filter": f'labels.{POOL_TAG}="{self._pool}"'}
        for _ in range(rest.MAX_PAGES):
            page = self._send("GET", f"zones/{zone}/instances?{urlencode(query)}").document()
            yield from page.get("items", ())
            if not page.get("nextPageToken"):
                return
            query["pageToken"] = page["nextPageToken"]
        raise CloudRequestFailed(f"the list of instances has more than {rest.MAX_PAGES} pages")

    def _outcome(self, zone: str, operation: dict[str, Any]) -> tuple[str, str] | None:
        """Poll an operation, and return its error code and message if it fails.

        Return None if it succeeds or is still pending after ``VERDICT_S``.
        """
        ends_at = time.monotonic() + calls.VERDICT_S
        while operation.get("status") != "DONE" and time.monotonic() < ends_at:
            time.sleep(calls.POLL_S)
            operation = self._send("GET", f"{zone}/operations/{operation['name']}").document()
        errors = operation.get("error", {}).get("errors")
        return (errors[0].get("code", ""), errors[0].get("message", "")) if errors else None

    def _send(self, method: str, path: str, body: object = None) -> rest.Response:
        return rest.send(method, f"{self._project}/{path}", self._headers, body)


def _error(response: rest.Response) -> tuple[str, str]:
    error = response.error()
    reason = (error.get("errors") or [{}])[0].get("reason", f"HTTP {response.status}")
    if reason in ("rateLimitExceeded", "resourceNotReady"):  # transient, whatever the status
        raise response.unanswered()
    return reason, error.get("message", "")
