"""Support for experiment trackers and webhooks in a cluster that lasts for one allocation.

No admin can allow their destinations before the cluster exists, and nothing is delivered after it stops. So they are
allowed at submission and flushed before shutdown.
"""

from __future__ import annotations

import asyncio
import contextlib
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from yarl import URL

from distroml.client import AsyncClient, Json
from distroml.client.job_document import unfinished_trackers
from distroml.common.decoders import convert
from distroml.deploy.slurm.runs import POLL_S, list_jobs
from distroml.errors import Unavailable
from distroml.model import TERMINAL
from distroml.model.webhooks import DeliveryStatus
from distroml.spec.names import DEFAULT_PROJECT
from distroml.spec.tracking import Tracking

DELIVERY_TIMEOUT_S: Final = 90.0


async def allow(client: AsyncClient, spec: Json) -> None:
    """Allow the tracker and webhook destinations named in ``spec``.

    This is safe because the job belongs to the allocation's owner, who is the cluster's admin.
    """
    tracking = convert(spec.get("tracking") or {}, Tracking)
    servers = [tracker.url for tracker in (tracking.mlflow, tracking.wandb) if tracker]
    for url in filter(None, (*servers, spec.get("webhook"))):
        await client.allow_destinations(*await _destinations(url))
    if tracking.tensorboard:
        project = spec.get("project") or DEFAULT_PROJECT
        stores = {
            *(await client.project(project))["stores"],
            Path(tracking.tensorboard.directory).as_uri(),
        }
        await client.change_project(project, stores=sorted(stores))


async def _destinations(text: str) -> list[str]:
    """Return a URL's host name and the private addresses it resolves to.

    Errors are ignored here, because they are reported where the URL is used.
    """
    hosts: set[str] = set()
    with contextlib.suppress(OSError, ValueError):
        if host := URL(text).raw_host:
            hosts.add(host)
            for *_, sockaddr in await asyncio.get_running_loop().getaddrinfo(host, None):
                address = ip_address(sockaddr[0])
                if not (address.is_global or address.is_link_local):
                    hosts.add(str(address))
    return sorted(hosts)


async def all_delivered(client: AsyncClient, limit_s: float = DELIVERY_TIMEOUT_S) -> bool:
    """Wait until trackers and webhooks have received everything about finished jobs.

    Return False on timeout or if the cluster is unavailable.
    """
    with contextlib.suppress(TimeoutError, Unavailable):
        async with asyncio.timeout(limit_s):
            while True:
                if not await _is_anything_pending(client):
                    return True
                await asyncio.sleep(POLL_S)
    return False


async def _is_anything_pending(client: AsyncClient) -> bool:
    ended = await list_jobs(client, status=",".join(TERMINAL))
    deliveries = [delivery["status"] for delivery in (await client.deliveries())["deliveries"]]
    return DeliveryStatus.PENDING in deliveries or any(map(unfinished_trackers, ended))
