"""``submit``: acknowledged submits over HTTP, spread over three nodes as in ``bench consensus``."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from urllib.parse import urlsplit

from bench.compare.stage import Figure, Setup, Stage, Turn, Values, cluster_of
from bench.http_load import closed_loop, post

WARM_UP_S = 0.3
FIGURES = {
    clients: Figure("submit", f"submits over HTTP, {clients} clients", "1/s", "higher")
    for clients in (16, 256)
}
_SUBMIT = post("/api/jobs", b'{"name":"bench-write"}')
"""A minimal submit request, since older nodes do not know all current fields."""


@asynccontextmanager
async def _start(setup: Setup) -> AsyncIterator[Turn]:
    yield partial(_turn, setup)


async def _turn(setup: Setup, number: int) -> Values:
    """Measure submit rates on a new cluster, since jobs stay queued and a long queue costs time."""
    async with cluster_of(setup.side, setup.directory / str(number), nodes=3, slots=0) as cluster:
        await cluster.leader()
        endpoints = [("127.0.0.1", urlsplit(url).port or 0) for url in cluster.urls]
        load = partial(closed_loop, endpoints, lambda: _SUBMIT)
        await load(len(endpoints), WARM_UP_S)
        return {
            figure: (await load(clients, setup.scale.submit_s)).rate
            for clients, figure in FIGURES.items()
        }


STAGE = Stage(figures=tuple(FIGURES.values()), start=_start, usual_s=100)
