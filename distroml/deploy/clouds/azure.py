"""Creates, lists and deletes a pool's Azure virtual machines, in a dedicated resource group."""

from __future__ import annotations

import base64
import copy
import time
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

from msgspec import Struct

from distroml.deploy.clouds import calls, rest
from distroml.deploy.clouds.calls import CloudHost, CloudRequestFailed, host_in, refusal, tags_of
from distroml.model.nodes.provider_calls import HostAnswer

_VERSION: Final = "api-version=2024-07-01"
_FAILED: Final = "ProvisioningState/failed/"
_SHORTAGES: Final = {
    "AllocationFailed",
    "OverconstrainedAllocationRequest",
    "OverconstrainedZonalAllocationRequest",
    "QuotaExceeded",
    "SkuNotAvailable",
    "SubnetIsFull",
    "ZonalAllocationFailed",
}


class AzureSettings(Struct, frozen=True, tag_field="cloud", tag="azure"):
    cluster_id: str
    metadata: str
    management: str
    group: str
    client_id: str
    bucket: str


class Azure:
    """The ``Cloud`` implementation for Azure, authenticated by this machine's managed identity.

    A host's id is the name of its virtual machine.
    """

    def __init__(self, settings: AzureSettings, pool: str) -> None:
        self._settings, self._pool = settings, pool
        self._machines = (
            f"{settings.management}{settings.group}/providers/Microsoft.Compute/virtualMachines"
        )
        self._headers = self._authorization(f"{settings.management}/")

    def read(self, key: str) -> bytes:
        headers = self._authorization("https://storage.azure.com/") | {"x-ms-version": "2023-11-03"}
        return rest.send("GET", f"{self._settings.bucket}/{key}", headers).body()

    def hosts(self) -> list[CloudHost]:
        """List the pool's machines, including failed creations, which remain until deleted."""
        hosts: list[CloudHost] = []
        query = _VERSION
        for _ in range(rest.MAX_PAGES):
            page = rest.send("GET", f"{self._machines}?{query}", self._headers).document()
            for machine in page["value"]:
                name = host_in(machine.get("tags") or {}, self._settings.cluster_id, self._pool)
                if name and (state := machine["properties"]["provisioningState"]) != "Deleting":
                    hosts.append(CloudHost(name, machine["name"], is_settled=state == "Succeeded"))
            if not page.get("nextLink"):
                return hosts
            query = urlsplit(page["nextLink"]).query  # never send the token to another address
        raise CloudRequestFailed(f"the list of machines has more than {rest.MAX_PAGES} pages")

    def create(self, name: str, machine: dict[str, Any], script: str) -> HostAnswer:
        body: dict[str, Any] = copy.deepcopy(machine) | {
            "tags": tags_of(self._settings.cluster_id, self._pool, name)
        }
        properties = body["properties"]
        data = base64.b64encode(script.encode()).decode()
        properties["osProfile"] |= {"computerName": name, "customData": data}
        properties["networkProfile"]["networkInterfaceConfigurations"][0]["name"] = name
        url = f"{self._machines}/{name}?{_VERSION}"
        response = rest.send("PUT", url, self._headers | {"If-None-Match": "*"}, body)
        is_there = response.is_ok or response.status == 412
        if (error := self._outcome(url) if is_there else _error(response)) is None:
            return HostAnswer(name=name, state="exists", id=name)
        # Azure has no separate code for this quota error, so check the message.
        is_quota = error[0] == "OperationNotAllowed" and "quota" in error[1].lower()
        return refusal(name, *error, is_shortage=is_quota or error[0] in _SHORTAGES)

    def terminate(self, host: CloudHost) -> HostAnswer:
        response = rest.send("DELETE", f"{self._machines}/{host.id}?{_VERSION}", self._headers)
        if response.is_ok or response.status == 404:
            return HostAnswer(name=host.name, state="gone")
        return refusal(host.name, *_error(response))

    def _outcome(self, url: str) -> tuple[str, str] | None:
        """Poll a machine's creation, and return its error code and message if it fails.

        Return None if it succeeds or is still pending after ``VERDICT_S``.
        """
        ends_at = time.monotonic() + calls.VERDICT_S
        while True:
            time.sleep(calls.POLL_S)
            machine = rest.send("GET", f"{url}&$expand=instanceView", self._headers).document()
            state = machine["properties"]["provisioningState"]
            for status in machine["properties"].get("instanceView", {}).get("statuses", ()):
                if status["code"].startswith(_FAILED):
                    return status["code"].removeprefix(_FAILED), status.get("message", "")
            if state in ("Failed", "Deleting"):
                return state, "see the activity log of the resource group"
            if state == "Succeeded" or time.monotonic() >= ends_at:
                return None

    def _authorization(self, resource: str) -> dict[str, str]:
        params = {
            "api-version": "2018-02-01",
            "resource": resource,
            "client_id": self._settings.client_id,
        }
        url = f"{self._settings.metadata}/metadata/identity/oauth2/token?{urlencode(params)}"
        return rest.authorization(url, {"Metadata": "true"})


def _error(response: rest.Response) -> tuple[str, str]:
    error = response.error()
    return error.get("code", f"HTTP {response.status}"), error.get("message", "")
