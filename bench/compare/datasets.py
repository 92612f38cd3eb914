"""``data``: samples per CPU second of a shuffled epoch from the page cache, as in ``bench data``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.compare.stage import Figure, Setup, Stage, Turn, Values, cluster_of
from bench.data import samples
from bench.data.loaders import OURS
from bench.data.probe import Reading
from bench.data.workload import register
from bench.ours import RUN_TIMEOUT_S
from bench.players import playing

FIGURES = {kind: Figure("data", f"samples of {kind}", "1/CPU s", "higher") for kind in OURS}


@asynccontextmanager
async def _start(setup: Setup) -> AsyncIterator[Turn]:
    side, place, corpus = setup.side, setup.directory, setup.scale.corpus
    async with cluster_of(side, place / "cluster", nodes=1, slots=1) as cluster:
        (node,) = cluster.nodes.values()
        own = {"DISTROML_CACHE_DIR": str(place / "cache"), "OMP_NUM_THREADS": "1"}
        environ = side.environ | cluster.client_environ | own
        async with playing("compare.datasets_process", (), place / "reader.log", environ) as reader:
            registered = {}
            async with cluster.client() as client:
                for kind in FIGURES:
                    await asyncio.to_thread(samples.write, corpus, kind, place / kind)
                    registered[kind] = await register(client, kind, str(place / kind))

            async def turn(number: int) -> Values:
                values = {}
                for kind, figure in FIGURES.items():
                    order = {"side": kind, "place": registered[kind], "samples": corpus.samples}
                    reading = Reading(
                        *await reader.ask("read", RUN_TIMEOUT_S, node=node.pid, **order)
                    )
                    values[figure] = reading.samples / reading.cpu_s
                return values

            await turn(-1)  # warm up the reader's index cache
            side.verify(reader.pid)
            yield turn


STAGE = Stage(
    figures=tuple(FIGURES.values()),
    start=_start,
    usual_s=70,
    needs=("distroml.runtime.datasets.reading.dataset",),
)
