"""Client methods for host pools and the capacity forecast."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from distroml.client.calls.base import Calls, blocking, new_key

if TYPE_CHECKING:
    from distroml.client import types

_PATH = "/api/cluster/pools"


class PoolCalls(Calls):
    """The ``AsyncClient`` methods for host pools and the capacity forecast."""

    async def forecast(
        self,
        *,
        node_prefix: str | None = None,
        node_slots: int | None = None,
        max_nodes: int | None = None,
    ) -> types.Forecast:
        """Return which types of slots are missing or idle, and how many hosts each pool should add.

        Args:
            node_prefix: also treat the nodes with this name prefix as a pool of up to ``max_nodes`` nodes with
                ``node_slots`` slots each.
        """
        params = {"node_prefix": node_prefix, "node_slots": node_slots, "max_nodes": max_nodes}
        return await self._call("GET", "/api/cluster/forecast", params=params)

    async def pools(self) -> types.PoolList:
        """List all pools with their hosts."""
        return await self._call("GET", _PATH)

    async def pool(self, name: str) -> types.PoolView:
        """Return a pool with its settings and hosts. Raises ``NotFound`` if there is no such pool."""
        return await self._call("GET", f"{_PATH}/{quote(name, safe='')}")

    async def set_pool(
        self, /, name: str, *, key: str | None = None, **settings: Any
    ) -> types.PoolView:
        """Create a pool or change some of its settings; a new one needs ``max_hosts`` and ``slots``."""
        path, body = f"{_PATH}/{quote(name, safe='')}", msgspec.json.encode(settings)
        return await self._call("PUT", path, body=body, key=key or new_key())

    async def remove_pool(
        self, name: str, *, force: bool = False, key: str | None = None
    ) -> types.PoolList:
        """Remove a pool once its hosts are idle and terminated, and return the list of pools.

        With ``force``, remove it immediately without terminating any host.
        """
        path, params = f"{_PATH}/{quote(name, safe='')}", {"force": "true" if force else None}
        return await self._call("DELETE", path, params=params, key=key or new_key())


class BlockingPoolCalls:
    """Synchronous versions of the ``PoolCalls`` methods, for ``Client``."""

    forecast = blocking(PoolCalls.forecast)
    pools = blocking(PoolCalls.pools)
    pool = blocking(PoolCalls.pool)
    set_pool = blocking(PoolCalls.set_pool)
    remove_pool = blocking(PoolCalls.remove_pool)
