"""``save``: a durable save by one rank, as in ``bench checkpoint``.

Disk speed varies widely, so the CPU time and the stall of the training loop are compared too. The driver writes the
manifest.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.checkpoint import ORDER_TIMEOUT_S, Ranks
from bench.compare.stage import Figure, Setup, Stage, Turn, Values
from bench.players import playing
from bench.processes import exact_cpu_s

GIB = 2**30
RATE = Figure("save", "save of a checkpoint", "GB/s", "higher")
CPU = Figure("save", "CPU time of a save", "s/GiB", "lower")
STALL = Figure("save", "stall for a save", "s/GiB", "lower")


@asynccontextmanager
async def _start(setup: Setup) -> AsyncIterator[Turn]:
    directory = setup.directory
    arguments = ["0", "1", str(directory / "meet"), str(setup.scale.state_bytes), "1"]
    async with playing(
        "compare.saves_process", arguments, directory / "rank.log", setup.side.environ
    ) as player:
        size_bytes = await player.ask("size", ORDER_TIMEOUT_S)
        setup.side.verify(player.pid)
        ranks = Ranks([player], directory / "store")

        async def turn(number: int) -> Values:
            before_s = exact_cpu_s(player.pid)
            stall_s, whole_s, _ = await ranks.save("ours")
            return {
                RATE: size_bytes / whole_s / 1e9,
                CPU: (exact_cpu_s(player.pid) - before_s) * GIB / size_bytes,
                STALL: stall_s * GIB / size_bytes,
            }

        await turn(-1)  # the first save allocates the buffers
        yield turn


STAGE = Stage(figures=(RATE, CPU, STALL), start=_start, usual_s=30)
