"""The operator's clients for DistroML and for the Kubernetes requests that kopf does not cover."""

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
    """A DistroML API client with linearizable reads."""

    async def read(self, path: str, **params: str) -> Json:
        """Send a GET request with linearizable consistency.

        A stale read could miss a new job or report a busy learner as idle.
        """
        return await self._transport.call(
            "GET", path, params={**params, "consistency": "linearizable"}
        )


def login(settings: kopf.OperatorSettings, **_: Any) -> kopf.ConnectionInfo:
    """Load Kubernetes credentials from ``KUBECONFIG`` if set, else from the pod's service account.

    There is no fallback to ``~/.kube/config``, so that file is never used by accident.
    """
    if path := os.environ.get("KUBECONFIG"):
        try:
            credentials = kopf.login_with_kubeconfig(settings=settings)
        except (OSError, LookupError, AttributeError, ValueError, yaml.YAMLError, kopf.LoginError):
            raise ConfigError(
                f"KUBECONFIG: {path} is not a readable kubeconfig with a current context."
            ) from None
    else:
        credentials = kopf.login_with_service_account(settings=settings)
    if credentials is None:
        raise ConfigError("Run the operator in a pod with a service account, or set KUBECONFIG.")
    return credentials


class Kubernetes:
    """A minimal Kubernetes API client whose methods raise NotFound, Conflict or Unavailable."""

    def __init__(self, session: aiohttp.ClientSession, settings: kopf.OperatorSettings) -> None:
        self._session, self._settings = session, settings
        self._tls = login(settings).as_ssl_context()

    async def get(self, path: str) -> Json:
        return await self._request("GET", path)

    async def patch(self, path: str, seen: Mapping[str, Any], change: Json) -> None:
        """Merge ``change`` into the object at ``path``, unless the object was modified concurrently.

        ``seen`` is the object as it was last read. Raise Conflict if its resource version is stale.
        """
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
                document: Json = await response.json() if is_json else {}
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            # Avoid repr(error), which includes the request's headers and thus the token.
            cause = str(error) or "timed out"
            raise Unavailable(f"Kubernetes did not respond to {method} {path}: {cause}") from None
        if not response.ok:
            message = str(document.get("message", response.reason))[:MAX_ERROR_CHARACTERS]
            raise _ERRORS.get(response.status, Unavailable)(f"Kubernetes responded: {message}")
        return document
