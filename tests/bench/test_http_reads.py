from __future__ import annotations

from pathlib import Path

import pytest

from bench import http_reads
from bench.parts import Bench


@pytest.mark.integration
async def test_both_servers_are_measured(tmp_path: Path) -> None:
    scale = http_reads.Scale(runs=1, seconds=0.01, jobs=2)
    rows = await http_reads.PARTS["tokens"](Bench(scale=scale, directory=tmp_path, say=print))
    assert [row.ratio is not None and row.ratio > 0 for row in rows] == [True] * 3
