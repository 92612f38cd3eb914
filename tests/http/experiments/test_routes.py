"""Searching and comparing through the API, over the history that a node really keeps."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from distroml.errors import FilesAway
from distroml.model.accounts import Role
from distroml.node.services.history_view import HistoryView
from distroml.runtime.history.storage.store import HistoryStore
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, MemoryNode, Reply
from tests.http.runs import add, ended
from tests.http.streams.test_real_history import at_once
from tests.runtime.history.histories import key, metric


@pytest.fixture(autouse=True)
async def _runs(node: MemoryNode, tmp_path: Path) -> AsyncIterator[None]:
    """Three runs, whose history was recorded before the node started."""
    before = HistoryStore(tmp_path)
    for name, records in {
        "steady": [
            metric(step, loss=1 / step, accuracy=step / 200, throughput=7) for step in range(1, 101)
        ],
        "diverged": [
            metric(step, loss=0.1 / step if step <= 40 else math.nan) for step in range(1, 101)
        ],
        "crashed": [metric(1, loss=0.005)],
    }.items():
        before.append(key(kind="metrics", job_id=name), 0, records)
    before.flush()
    add(
        node,
        ended("steady", {"loss": 0.01, "accuracy": 0.5}, script="./t --lr 0.1 --seed 1"),
        ended("diverged", {"loss": math.nan}, script="./t --lr 9 --seed 1 --amp"),
        ended("crashed", project="vision"),
    )
    async with HistoryStore(tmp_path) as store:
        node.history = HistoryView(store, at_once)  # type: ignore[assignment]
        yield


async def found(api: Api, **params: str) -> list[str]:
    return [run["name"] for run in (await api.get("/api/experiments", params=params)).json["runs"]]


async def compare(api: Api, *ids: str, headers: Any = None, **fields: Any) -> Reply:
    return await api.call(
        "POST", "/api/experiments/compare", json={"run_ids": ids, **fields}, headers=headers
    )


async def test_metrics_count_that_no_result_has(api: Api) -> None:
    assert await found(api, filter="metrics.throughput > 1") == ["steady"]
    assert await found(api, sort="metrics.loss") == ["crashed", "steady", "diverged"]


async def test_a_comparison_has_the_best_value_that_a_thinned_curve_lacks(api: Api) -> None:
    compared = (await compare(api, "run-steady", "diverged", max_points=4)).json
    assert compared["differing_params"] == {"amp": [None, True], "lr": [0.1, 9]}
    assert compared["common_params"] == {"script": "./t", "seed": 1, "workers": 1}
    loss, accuracy, _ = compared["metrics"]
    diverged = loss["runs"][1]
    assert (loss["best_run"], diverged["best"], diverged["best_step"]) == (
        "run-diverged",
        0.1 / 40,
        40,
    )
    assert (diverged["final"], diverged["not_finite"]) == (None, {"final": "NaN"})
    assert diverged["curve"]["steps"] == [1, 2, 41, 100]
    assert (accuracy["best_is"], accuracy["runs"][0]["best"], accuracy["runs"][1]) == (
        "max",
        0.5,
        None,
    )


async def test_curves_have_times_and_may_be_a_part_of_the_run(api: Api) -> None:
    reply = await compare(api, "steady", metrics=["loss"], from_step=3, to_step=5)
    [run] = reply.json["metrics"][0]["runs"]
    assert run["curve"]["steps"] == run["curve"]["times"] == [3, 4, 5]
    assert run["best_step"] == 100
    assert (await compare(api, "steady", from_step=3, to_step=2)).json["field"] == "to_step"


async def test_parameters_are_compared_without_any_curve(api: Api) -> None:
    page = (await compare(api, "steady", "diverged", max_metrics=0)).json
    assert (page["metrics"], page["metric_names"][0]) == ([], "loss")
    assert page["differing_params"]["lr"] == [0.1, 9]


async def test_metrics_and_their_direction_can_be_chosen(api: Api) -> None:
    add(api.node, ended("evicted", {"loss": 3.0}))
    reply = await compare(
        api, "steady", "evicted", metrics=["loss"], best_is={"loss": "max"}, max_points=0
    )
    [loss] = reply.json["metrics"]
    assert [(run["best"], run["curve"]["steps"]) for run in loss["runs"]] == [(1, []), (3, [])]
    assert "perhaps loss" in (await compare(api, "steady", metrics=["los"])).json["detail"]


async def test_a_reader_compares_and_learns_nothing_of_other_projects(api: Api) -> None:
    add_project(api.node, "vision")
    headers = headers_of(api.node, vision=Role.READ)
    assert (await api.get("/api/experiments", headers=headers)).json["total"] == 1
    assert (await compare(api, "crashed", headers=headers)).status == 200
    assert (await compare(api, "crashed", "run-steady", headers=headers)).status == 404
    assert (await api.get("/api/experiments/steady", headers=headers)).status == 404


async def test_a_run_that_another_node_took_a_moment_ago_is_found(api: Api) -> None:
    api.node.behind = lambda: api.node.submit("new")
    assert (await api.get("/api/experiments/run-new")).json["status"] == "QUEUED"


async def test_a_run_is_shown_while_its_files_are_away(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def away(job: object) -> None:
        raise FilesAway("Node b has them.")

    monkeypatch.setattr(api.node.job_files, "tree", away)
    run = (await api.get("/api/experiments/run-steady")).json
    assert (run["metrics"]["loss"], run["artifacts_problem"]) == (0.01, "Node b has them.")
