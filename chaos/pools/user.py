"""The client that uses the pool during a run of chaos, and audits its results once the faults are over."""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path

from msgspec.structs import replace

from chaos.api import Api
from chaos.cluster import Cluster
from chaos.pools.admin import Admin, Refused
from chaos.pools.audit import audit, settled
from chaos.pools.cloud import POOL_PATH, Cloud
from chaos.pools.results import Ledger, Shape
from chaos.records import SHARED_STORE, Audited, Home, Stage

SETTINGS = {"max_hosts": 2, "slots": 2, "grow_after_s": 0, "idle_after_s": 5}
PAUSE_S = (0.5, 4.0)
SHAPES = (Shape.FILES, Shape.CHAIN)
"""The output types to submit. Checkpoints are excluded: other jobs cover them, and some faults damage them."""


class PoolUser:
    """Runs one short job after the other on the pool, and removes and frees some of their results."""

    def __init__(self, cluster: Cluster, cloud: Cloud, api: Api, seed: int) -> None:
        self._cluster, self._cloud = cluster, cloud
        self._admin = Admin(api, lambda: {name: node.url for name, node in cluster.nodes.items()})
        self._ledger = Ledger(self._admin, cluster.folder / "disks/gates", cluster.store_dir)
        self._rng = random.Random(f"{seed}/pool")
        self._refusals: list[str] = []

    async def prepare(self) -> None:
        """Create the pool and leave a file on its first host only, so that every run has a file at risk."""
        await self._admin.do("PUT", POOL_PATH, SETTINGS)
        self._ledger.let_end(await self._ledger.submit(Shape.BESIDE, Home.LOCAL))
        self._cluster.history.write(await settled(self._audit))

    async def run_until(self, stop: asyncio.Event) -> None:
        """Work until ``stop``, or until the cluster refuses something, which the last audit then reports."""
        try:
            while not stop.is_set():
                if not await self._unfinished():
                    await self._go_on()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), self._rng.uniform(*PAUSE_S))
        except Refused as error:
            self._refusals.append(str(error))

    async def finish(self) -> None:
        """Wait for the last job to finish and the pool to shrink, then record a final audit."""

        async def at_rest() -> Audited:
            findings = await self._audit()
            return replace(findings, unwanted=findings.hosts)

        await self._admin.do("PUT", POOL_PATH, SETTINGS | {"idle_after_s": 1})
        self._cluster.history.write(await settled(at_rest))

    async def _go_on(self) -> None:
        ledger, rng = self._ledger, self._rng
        for stage, advance in ((Stage.REMOVED, ledger.free), (Stage.ENDED, ledger.remove)):
            candidates = [result for result in ledger.having(stage) if result.shape in SHAPES]
            if candidates and rng.random() < 0.5:
                await advance(rng.choice(candidates))
        ledger.let_end(
            await ledger.submit(rng.choice(SHAPES), rng.choice((Home.LOCAL, Home.SHARED)))
        )

    async def _unfinished(self) -> list[str]:
        reasons = []
        for result in self._ledger.having(Stage.SUBMITTED):
            try:
                reasons.append(await self._ledger.poll(result, self._disks().values()))
            except Refused as error:
                reasons.append(str(error))
        return list(filter(None, reasons))

    def _disks(self) -> dict[str, Path]:
        voters = {name: node.data_dir for name, node in self._cluster.nodes.items()}
        return voters | self._cloud.hosts() | {SHARED_STORE: self._cluster.store_dir}

    async def _audit(self) -> Audited:
        unfinished = (*self._refusals, *await self._unfinished())
        findings = await audit(self._admin, self._cloud, self._ledger.files(), self._disks())
        return replace(findings, at_s=self._cluster.clock(), unfinished=unfinished)
