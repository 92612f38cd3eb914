"""``finetune`` and ``link``: short forms of ``bench real``, with smaller models and without baselines."""

from __future__ import annotations

import importlib.util
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.compare.stage import Figure, Setup, Stage, Turn, Values, cluster_of
from bench.launchers import stamps_in
from bench.real import link
from bench.real.finetunes import RANKS, Finetune
from chaos.network import missing_for_namespaces

LAYERS, WIDTH, STEPS = 2, 512, 3
STEP = Figure("finetune", "--in-place: a calm step", "s", "lower")
MEMORY = Figure("finetune", "--in-place: peak memory", "GiB", "lower")
KILL = Figure("finetune", "--in-place: kill to the next step", "s", "lower")
LINKED = {
    way: Figure("link", f"{way}: a step on a slow link", "s", "lower")
    for way in (*link.STRATEGIES, "elastic")
}


@asynccontextmanager
async def _start_finetune(setup: Setup) -> AsyncIterator[Turn]:
    async with cluster_of(setup.side, setup.directory, nodes=1, slots=RANKS) as cluster:
        finetune = Finetune(cluster, setup.directory, LAYERS)

        async def turn(number: int) -> Values:
            async with finetune.in_place() as run:
                values = {STEP: await run.step_s(STEPS), MEMORY: run.peak_gib}
                setup.side.verify(stamps_in(run.stamps)[-1].pid)
                return values | {KILL: await run.kill_to_step_s(must_be_new=True)}

        yield turn


@asynccontextmanager
async def _start_link(setup: Setup) -> AsyncIterator[Turn]:
    async def turn(number: int) -> Values:
        # A process has one set of namespaces, so the sides cannot keep their nodes between turns.
        (folder := setup.directory / str(number)).mkdir()
        async with link.linked_cluster(folder, setup.side.environ) as cluster:
            setup.side.verify(*(node.pid for node in cluster.nodes.values()))
            return {
                figure: await link.step_s(cluster, folder / way, way, WIDTH, STEPS)
                for way, figure in LINKED.items()
            }

    yield turn


def _missing_for_finetune() -> str:
    return "" if importlib.util.find_spec("accelerate") else "needs pip install '.[frameworks]'"


FINETUNE = Stage(
    figures=(STEP, MEMORY, KILL),
    start=_start_finetune,
    usual_s=450,
    needs=(
        "distroml.runtime.script.in_place or distroml.runtime.script.inside.in_place or distroml.runtime.script.inside.restore",
    ),
    missing_here=_missing_for_finetune,
)
LINK = Stage(
    figures=tuple(LINKED.values()),
    start=_start_link,
    usual_s=500,
    needs=("distroml.runtime.training.communication.backends.shared_memory",),
    missing_here=missing_for_namespaces,
)
