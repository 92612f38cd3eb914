"""Protection against cross-origin requests and DNS rebinding.

A server on loopback is reachable from every page in the user's browser. DNS rebinding shows as a foreign name in
``Host``, and a cross-origin request as a foreign ``Origin``. Clients other than browsers are not affected.
"""

from __future__ import annotations

import ipaddress
import socket
from functools import lru_cache
from urllib.parse import urlsplit

from aiohttp import hdrs, web

from distroml.errors import InvalidRequest
from distroml.http.services import Services

_READS = frozenset({"GET", "HEAD", "OPTIONS"})
_DEFAULT_PORTS = {"http": 80, "https": 443}


def check_origin(request: web.Request, services: Services) -> None:
    """Reject a request that a web page of another origin may have caused.

    Raises:
        web.HTTPMisdirectedRequest: ``Host`` is a name that is not this node's.
        web.HTTPForbidden: a write or WebSocket from another origin.
    """
    host = request.headers.get(hdrs.HOST, "")
    if host and not (_needs_no_dns(host) or _is_ours(host, services)):
        raise web.HTTPMisdirectedRequest(
            text=f"Host '{host[:200]}' is not a name of this node; use its address, or start the node with "
            "this name in --allowed-hosts."
        )
    upgrade = request.headers.get(hdrs.UPGRADE, "").lower() == "websocket"
    if request.method in _READS and not upgrade:
        return
    origin = request.headers.get("Origin")
    site = request.headers.get("Sec-Fetch-Site", "none")
    if site == "same-origin":
        return  # set by the browser and unforgeable; a proxy may have rewritten Host
    if origin is not None and not _same(origin, host):
        raise web.HTTPForbidden(
            text=f"Origin '{origin[:200]}' is not '{host[:200]}'; only a node's own pages may do this. A proxy "
            "has to forward the Host header (nginx: proxy_set_header Host $http_host)."
        )
    if origin is None and site != "none":
        raise web.HTTPForbidden(text="Another site's page caused this request; it may not do this.")


@lru_cache(maxsize=64)
def _needs_no_dns(host: str) -> bool:
    """Return whether the host is an IP address or localhost, which cannot be rebound."""
    name, _ = _split(host)
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name == "localhost" or name.endswith(".localhost")
    return True


def _is_ours(host: str, services: Services) -> bool:
    (name, _), allowed = _split(host), services.settings.allowed_hosts
    if "*" in allowed or name in allowed or name == socket.gethostname().lower():
        return True
    nodes = services.state().nodes.values()
    return any(name in node.http.lower() and name == _host_of(node.http) for node in nodes)


def _host_of(url: str) -> str | None:
    """Return the host name in a node's URL, or None if it is malformed. Earlier versions did not validate it."""
    try:
        return urlsplit(url).hostname
    except ValueError:
        return None


def _same(origin: str, host: str) -> bool:
    try:
        parts = urlsplit(origin)
        default = _DEFAULT_PORTS.get(parts.scheme)
        origin_address = ((parts.hostname or "").lower(), parts.port or default)
    except ValueError:
        return False
    name, port = _split(host)
    return default is not None and origin_address == (name, port or default)


@lru_cache(maxsize=64)
def _split(host: str) -> tuple[str, int | None]:
    try:
        parts = urlsplit(f"//{host}")
        return (parts.hostname or "").lower(), parts.port
    except ValueError:
        raise InvalidRequest(
            f"The Host header {host[:200]!r} is not a host.", field="Host"
        ) from None
