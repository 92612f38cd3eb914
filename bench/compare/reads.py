"""``read``: GET requests per CPU second of a node, as in ``bench http``.

It uses no accounts, because not all versions have them.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

from bench.compare.stage import Figure, Setup, Stage, Turn, Values, cluster_of
from bench.http_load import get
from bench.http_reads import Server, submit_jobs

HEALTH = Figure("read", "GET /health", "1/CPU s", "higher")
JOBS = Figure("read", "GET of jobs in turn", "1/CPU s", "higher")


@asynccontextmanager
async def _start(setup: Setup) -> AsyncIterator[Turn]:
    async with cluster_of(setup.side, setup.directory, nodes=1, slots=0) as cluster:
        (node,) = cluster.nodes.values()
        server = Server(node.pid or 0, urlsplit(node.url).port or 0)
        _, jobs = await submit_jobs(cluster, setup.scale.read_jobs)
        requests = {HEALTH: [get("/health")], JOBS: [get(path) for path in jobs]}

        async def turn(number: int) -> Values:
            return {
                figure: await server.rate(itertools.cycle(batch), setup.scale.read_s)
                for figure, batch in requests.items()
            }

        await turn(-1)  # warm up the node's response cache
        yield turn


STAGE = Stage(figures=(HEALTH, JOBS), start=_start, usual_s=30)
