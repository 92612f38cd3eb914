"""The check that a request comes from the node's own Unix user, on which sessions from a ticket depend."""

from __future__ import annotations

import asyncio
import os
import weakref
from typing import Final

from aiohttp import web

from distroml.common.host.isolation.tcp_peers import user_at

OWN_SESSION: Final = "own-"
"""The start of a session's secret that only the node's own user may present.

Browsers send a cookie to every port of a host, also to other users' servers.
"""

_own_connections: Final[weakref.WeakSet[asyncio.BaseTransport]] = weakref.WeakSet()


async def is_from_own_user(request: web.BaseRequest) -> bool:
    """Return whether the kernel shows that the other end of the request's connection belongs to this process's user."""
    if (transport := request.transport) is None:
        return False
    if transport not in _own_connections:
        peer, own = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        if peer and own and await asyncio.to_thread(user_at, peer[:2], own[:2]) == os.geteuid():
            _own_connections.add(transport)
    return transport in _own_connections
