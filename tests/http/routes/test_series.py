"""Times, ranks and means of metric series, over the history that a node really keeps."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from operator import mul
from pathlib import Path
from typing import Any

import pytest

from distroml.http.routes import job_records
from distroml.node.services.history_view import HistoryView
from distroml.runtime.history.storage.store import HistoryStore
from tests.http.node import Api, MemoryNode
from tests.http.streams.test_real_history import at_once
from tests.runtime.history.histories import JOB, key, metric

SPIKE, BROKEN = 400, 700


@pytest.fixture(autouse=True)
async def _history(node: MemoryNode, tmp_path: Path) -> AsyncIterator[None]:
    node.submit(JOB)
    losses = dict.fromkeys(range(1, 1001), 1.0) | {SPIKE: 101.0, BROKEN: math.nan}
    records = [metric(step, at=step + 0.1234, loss=loss) for step, loss in losses.items()]
    before = HistoryStore(tmp_path)
    before.append(key(kind="metrics"), 0, records)
    before.append(key(2, kind="metrics"), 0, [metric(1, loss=7, memory=3)])
    before.flush()
    async with HistoryStore(tmp_path) as store:
        node.history = HistoryView(store, at_once)  # type: ignore[assignment]
        yield


async def read(api: Api, query: str) -> Any:
    return (await api.get(f"/api/jobs/{JOB}/metrics?times=true&{query}")).json


async def test_each_point_has_its_time(api: Api) -> None:
    [series] = (await read(api, "name=loss&to_step=2"))["series"]
    assert series == {
        "name": "loss", "steps": [1, 2], "values": [1, 1], "times": [1.123, 2.123], "total": 2,
    }  # fmt: skip


async def test_a_series_is_no_larger_unless_times_are_asked_for(api: Api) -> None:
    [series] = (await api.get(f"/api/jobs/{JOB}/metrics?name=loss&max_points=8")).json["series"]
    assert series.keys() == {"name", "steps", "values", "not_finite", "total"}


async def test_a_thinned_series_has_its_spike_and_the_means_of_all_values(api: Api) -> None:
    [series] = (await read(api, f"name=loss&max_points=10&to_step={BROKEN - 1}"))["series"]
    steps, means = series["steps"], series["means"]
    assert series["values"][steps.index(SPIKE)] == 101
    counts = [step - before for before, step in zip([0, *steps], steps, strict=False)]
    assert sum(map(mul, counts, means)) == pytest.approx(BROKEN - 1 + 100)

    [series] = (await read(api, f"name=loss&max_points=10&from_step={SPIKE + 1}"))["series"]
    assert series["not_finite"] == {str(BROKEN): "NaN"}
    assert set(series["means"]) == {1}


async def test_ranks_have_series_of_their_own(api: Api) -> None:
    page = await read(api, "rank=2&rank=0&rank=2&to_step=1")
    assert page["ranks"] == [0, 2]
    assert [(one["name"], one["rank"], one["values"]) for one in page["series"]] == [
        ("loss", 2, [7]), ("loss", 0, [1]), ("memory", 2, [3]), ("memory", 0, []),
    ]  # fmt: skip
    assert (await read(api, "name=loss&rank=5"))["series"][0]["total"] == 0
    assert (await read(api, "rank=-1"))["field"].startswith("rank")


async def test_a_response_is_bounded(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_records, "MAX_POINTS", 40)
    assert len((await read(api, "rank=0&rank=2"))["series"][0]["steps"]) <= 10
    ranks = "&".join(f"rank={rank}" for rank in range(job_records.MAX_RANKS + 1))
    assert (await read(api, ranks))["field"] == "rank"
