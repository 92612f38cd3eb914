"""Pool faults: a lowered size limit, drained or powered-off hosts, and lost responses from the provider."""

from __future__ import annotations

from typing import Any

from chaos import operating
from chaos.faults.strike import Inflict, Inflicted, Strike, Unfit
from chaos.pools.cloud import POOL_PATH, Cloud
from chaos.pools.user import SETTINGS

ASK_TIMEOUT_S = 10.0


async def shrink(strike: Strike) -> Inflicted:
    """Lower the pool's maximum to zero, and raise it again."""
    hosts = list(_cloud(strike).hosts())
    error = await _ask(strike, "PUT", POOL_PATH, {"max_hosts": 0})

    async def take_back() -> str:
        return await _ask(strike, "PUT", POOL_PATH, SETTINGS)

    return Inflicted(nodes=(), detail={"hosts": hosts, "error": error}, take_back=take_back)


async def drain_host(strike: Strike) -> Inflicted:
    """Drain a host, which its pool then has to replace."""
    name = await _running_host(strike)
    if error := await _ask(strike, "POST", f"/api/cluster/nodes/{name}/drain", {"drain": True}):
        raise Unfit(f"host {name} is not drained: {error}")
    return Inflicted(nodes=(), detail={"host": name})


async def power_off_host(strike: Strike) -> Inflicted:
    """Kill all processes of a host, and start it again unless it was terminated meanwhile."""
    cloud, name = _cloud(strike), await _running_host(strike)
    await cloud.power_off(name)

    async def take_back() -> str:
        terminations = (call for call in cloud.calls() if call.action == "terminate")
        if any(host.name == name for call in terminations for host in call.hosts):
            return "it was terminated"
        await cloud.power_on(name, next(iter(strike.cluster.nodes.values())).environ)
        return ""

    return Inflicted(nodes=(), detail={"host": name}, take_back=take_back)


async def lose_answers(strike: Strike) -> Inflicted:
    """Make the provider fail after each call has taken effect."""
    cloud = _cloud(strike)
    marker, before = cloud.lose_answers(strike.fault), len(cloud.calls())

    async def take_back() -> str:
        marker.unlink()
        return f"{len(cloud.calls()) - before} calls were struck meanwhile"

    return Inflicted(nodes=(), detail={}, take_back=take_back)


def _cloud(strike: Strike) -> Cloud:
    if strike.cluster.cloud is None:
        raise Unfit("this cluster has no pool")
    return strike.cluster.cloud


async def _running_host(strike: Strike) -> str:
    cloud = _cloud(strike)

    async def look() -> list[str]:
        return list(filter(cloud.pid_of, cloud.hosts()))

    name = strike.one_of(await strike.soon(look), "running host of the pool")
    strike.strikes_now()
    return name


async def _ask(strike: Strike, method: str, path: str, body: Any) -> str:
    return await operating.insist(strike.cluster, method, path, body, timeout_s=ASK_TIMEOUT_S)


INFLICT: dict[str, Inflict] = {
    "pool-shrinks": shrink,
    "pool-host-drained": drain_host,
    "pool-host-off": power_off_host,
    "provider-fails": lose_answers,
}
