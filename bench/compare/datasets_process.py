"""A process that reads one epoch per command. It imports once and forks per epoch, so epochs share no memory state."""

from __future__ import annotations

import asyncio
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from typing import Any

from bench.data import probe
from bench.data.loaders import OURS
from bench.players import take_orders
from bench.processes import die_with_parent


async def _read(**order: Any) -> probe.Reading:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), die_with_parent) as fork:
        return fork.submit(probe.read, cache="", from_bucket=False, **order).result()


if __name__ == "__main__":
    for loader in OURS.values():
        probe.import_for(loader, from_bucket=False)
    asyncio.run(take_orders({"read": _read}))
