"""The benchmark of memory measures what it says, on a small model."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.memory import parts
from bench.parts import Bench
from bench.strategies import workload
from distroml.local_cluster import LocalCluster
from tests.warm.client import warm


@pytest.mark.slow
async def test_each_job_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        workload, "LocalCluster", lambda at, **rest: LocalCluster(at, **warm(**rest))
    )
    scale = parts.Scale(workload.Gpt(128, 2, steps=2, context=8), rounds=1)
    rows = await parts.measure("fsdp", Bench(scale=scale, directory=tmp_path, say=print))
    steady, peak, lasting, resumed = (row.ours for row in rows if row.unit == "x formula")
    assert min(steady, lasting, resumed) > 1, "the state is there, and some buffers"
    assert peak >= max(steady, lasting)
