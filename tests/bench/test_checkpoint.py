"""The checkpoint benchmark measures what it says, on a state of a few tensors."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest

from bench import checkpoint, live_job
from bench.parts import Bench
from distroml.local_cluster import LocalCluster
from tests.warm.client import warm

pytestmark = pytest.mark.slow

SCALE = checkpoint.Scale(
    state_bytes=48 * checkpoint.MIB, rounds=1, ranks=(2,), commits=1, rate_s=0.5
)
OF_ONE_RANK = ("stall", "compression", "restore")


async def check(part: str, directory: Path) -> None:
    said: list[str] = []
    (place := directory / part).mkdir()
    rows = await checkpoint.PARTS[part](Bench(scale=SCALE, directory=place, say=said.append))
    assert rows, part
    assert said, part
    for row in rows:
        assert row.runs == 1
        assert all(value > 0 for value in row.values.ours + row.values.peer if row.unit != "s")
        assert row.peer is not None or part == "commit"


@pytest.mark.parametrize("part", [part for part in checkpoint.PARTS if part not in OF_ONE_RANK])
async def test_each_part_gives_rows_that_were_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    monkeypatch.setattr(
        live_job, "LocalCluster", lambda at, **rest: LocalCluster(at, **warm(**rest))
    )
    await check(part, tmp_path)


async def test_single_rank_parts_produce_measured_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They share its process, which takes longer to import torch than they take to run."""
    async with checkpoint.ranks(Bench(scale=SCALE, directory=tmp_path, say=print), 1) as job:
        monkeypatch.setattr(checkpoint, "ranks", lambda *_, **__: nullcontext(job))
        for part in OF_ONE_RANK:
            await check(part, tmp_path)
