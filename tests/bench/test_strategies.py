"""The benchmark of strategies measures what it says, on a tiny model."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.parts import Bench
from bench.strategies import costs, workload
from bench.strategies.workload import Gpt, Scale
from distroml.local_cluster import LocalCluster
from distroml.runtime.training.adapter.builtin.models import Transformer
from tests.warm.client import warm

MODEL = Gpt(64, 2, steps=5)
SCALE = Scale(model=MODEL, ranks=2, rounds=1, kills=1, large_model=MODEL)


@pytest.mark.slow
async def test_bytes_are_counted_on_every_side(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        workload, "LocalCluster", lambda at, **rest: LocalCluster(at, **warm(**rest))
    )
    rows = await costs.measure(Bench(scale=SCALE, directory=tmp_path, say=print))
    model = Transformer(workload.VOCABULARY, workload.CONTEXT, MODEL.layers, 4, MODEL.width, 0.0)
    millions = sum(one.numel() for one in model.parameters()) / 1e6
    assert f"{millions:.3g} million" in rows[0].note
    sent = [(row.ours, row.peer) for row in rows if row.quantity.startswith("sent")]
    assert sent[0] == pytest.approx((4 * millions, 4 * millions), rel=0.1)
    assert all(value and value > 3.9 * millions for pair in sent for value in pair)
