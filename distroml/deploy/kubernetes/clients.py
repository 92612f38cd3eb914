"""How the operator talks to DistroML, and the few requests to Kubernetes that kopf does not make."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

import aiohttp
import kopf
import yaml

from distroml.client.asynchronous import AsyncClient, Json
from distroml.errors import ConfigError, Conflict, NotFound, Unavailable

REQUEST_TIMEOUT_S: Final = 30.0
MAX_ERROR_CHARACTERS: Final = 500
_ERRORS: Final = {NotFound.status: NotFound, Conflict.status: Conflict}


class Cluster(AsyncClient):
    """A client of DistroML."""

    async def read(self, path: str, **params: str) -> Json:
        """A linearizable read. A node that lags would deny a new job, or call a busy learner idle."""
        return await self._transport.call(
            "GET", path, params={**params, "consistency": "linearizable"}
        )


def login(settings: kopf.OperatorSettings, **_: Any) -> kopf.ConnectionInfo:
    """The file that ``KUBECONFIG`` names, else the pod's service account. Never ``~/.kube/config`` by accident."""
    if path := os.environ.get("KUBECONFIG"):
        try:
            found = kopf.login_with_kubeconfig(settings=settings)
        except (OSError, LookupError, AttributeError, ValueError, yaml.YAMLError, kopf.LoginError):
            raise ConfigError(
                f"KUBECONFIG: {path} is not a readable kubeconfig with a current context."
            ) from None
    else:
        found = kopf.login_with_service_account(settings=settings)
    if found is None:
        raise ConfigError("Run the operator in a pod with a service account, or set KUBECONFIG.")
    return found


class Kubernetes:
    """Its methods raise NotFound, Conflict or Unavailable."""

    def __init__(self, session: aiohttp.ClientSession, settings: kopf.OperatorSettings) -> None:
        self._session, self._settings = session, settings
        self._tls = login(settings).as_ssl_context()

    async def get(self, path: str) -> Json:
        return await self._request("GET", path)

    async def patch(self, path: str, seen: Mapping[str, Any], change: Json) -> None:
        """Merge ``change`` into an object, unless that has changed since it was ``seen``."""
        fence = {"metadata": {"resourceVersion": seen["metadata"]["resourceVersion"]}}
        await self._request("PATCH", path, change | fence)

    async def _request(self, method: str, path: str, body: Json | None = None) -> Json:
        account = login(self._settings)  # the kubelet replaces the token while we run
        try:
            async with self._session.request(
                method,
                account.server.rstrip("/") + path,
                json=body,
                headers=account.as_http_headers()
                | {"Content-Type": "application/merge-patch+json"},
                ssl=self._tls,
                timeout=aiohttp.ClientTimeout(REQUEST_TIMEOUT_S),
            ) as response:
                is_json = response.ok or response.content_type == "application/json"
                answer: Json = await response.json() if is_json else {}
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            # Not its repr, which has the request's headers.
            cause = str(error) or "timed out"
            raise Unavailable(f"Kubernetes did not respond to {method} {path}: {cause}") from None
        if not response.ok:
            message = str(answer.get("message", response.reason))[:MAX_ERROR_CHARACTERS]
            raise _ERRORS.get(response.status, Unavailable)(f"Kubernetes responded: {message}")
        return answer
