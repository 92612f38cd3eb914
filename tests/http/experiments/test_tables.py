"""What the dashboard's table asks: pages, columns, groups, names and saved views."""

from __future__ import annotations

import math
import shlex
from collections.abc import AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.client import AsyncClient
from distroml.errors import InvalidRequest, NotBuilt
from distroml.http.experiments import names, params
from distroml.model.accounts import Role
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, metric
from tests.http.runs import add, ended

ODD = 'top "5", val'


@pytest.fixture
async def client(api: Api) -> AsyncIterator[AsyncClient]:
    node = api.node
    node.run(node.submit("old", name="old"))
    node.report("old", step=40)
    node.history.add("old", metric(40, **{"train/loss": 0.25}))
    runs = (
        ended("a", {"loss": 1.0, ODD: 0.5}, script="./t --lr 0.1", tags={"by": "it's me"}),
        ended("b", {"loss": 3.0}, script="./t --lr 0.1", notes="Größe doubled"),
        ended("c", {"loss": math.nan}, script="./t --lr 0.1", group="sweep"),
        replace(ended("d", {"loss": 0.5}, script="./t --lr 1e-5"), submitted_by="ci"),
        ended("e", script="./t"),
    )
    add(node, *(replace(run, submit_index=100 + at) for at, run in enumerate(runs)))
    async with AsyncClient(api.base, token="") as client:
        yield client


@pytest.mark.parametrize(
    ("wish", "found"),
    [
        ({"active": True}, "old"),
        ({"active": False}, "e d c b a"),
        ({"submitted_by": "ci"}, "d"),
        ({"search": "GRÖSSE run-b"}, "b"),
        ({"search": "by=it's"}, "a"),
        ({"search": "sweep doubled"}, ""),
        ({"job_ids": ["a", "gone", "e"]}, "e a"),
        ({"sort": "loss"}, "old d a b c e"),
        ({"sort": "step", "filter": "step < 100"}, "e old"),
    ],
)
async def test_runs_are_chosen(client: AsyncClient, wish: dict[str, str], found: str) -> None:
    page = await client.experiments(**wish)  # type: ignore[arg-type]
    assert [run["name"] for run in page["runs"]] == found.split()


@pytest.mark.parametrize("sort", [None, "-loss"])
async def test_pages_by_offset_make_up_the_list(client: AsyncClient, sort: str | None) -> None:
    whole = [run["name"] for run in (await client.experiments(sort=sort))["runs"]]
    for offset in range(8):
        page = await client.experiments(sort=sort, limit=1, offset=offset)
        assert [run["name"] for run in page["runs"]] == whole[offset : offset + 1]
        assert (page["total"], page["next_cursor"] is not None) == (6, offset < 5)


async def test_a_row_has_only_its_columns_and_its_loss(client: AsyncClient) -> None:
    page = await client.experiments(job_ids=["a", "old"], columns=["params.lr", "status"])
    a, old = page["runs"]
    assert (a["params"], a["metrics"]) == ({"lr": 0.1}, {"loss": 1.0})
    assert (old["loss_metric"], old["progress"], old["ranks"]) == ("train/loss", 0.4, 2)
    with pytest.raises(InvalidRequest, match="columns, at character 8"):
        await client.experiments(columns="status loss")


async def test_groups_have_aggregates_that_nan_does_not_spoil(client: AsyncClient) -> None:
    found = await client.experiment_groups(
        "params.lr", columns="loss,name", sort="-loss", active=False
    )
    assert [(one["value"], one["runs"]) for one in found["groups"]] == [
        (0.1, 3),
        (1e-5, 1),
        (None, 1),
    ]
    loss = {"runs": 2, "not_finite": 1, "min": 1, "mean": 2, "max": 3, "stdev": math.sqrt(2)}
    assert found["groups"][0]["aggregates"] == [loss, None]
    assert found["groups"][2]["statuses"] == {"FAILED": 1}
    with pytest.raises(InvalidRequest, match="not by a metric"):
        await client.experiment_groups("metrics.loss")


@pytest.mark.parametrize("by", ["params.lr", "tags.by", "group", "status", "step", "workers"])
async def test_the_filter_of_a_group_selects_its_runs(client: AsyncClient, by: str) -> None:
    for group in (await client.experiment_groups(by))["groups"]:
        assert (await client.experiments(group["filter"]))["total"] == group["runs"]


async def test_names_and_values_are_spelled_for_filters(client: AsyncClient) -> None:
    found = await client.experiment_names()
    counts = {one["name"]: one["runs"] for one in found["metrics"]}
    assert counts == {"loss": 4, ODD: 1, "train/loss": 1}
    for one in (*found["metrics"], *found["params"], *found["tags"]):
        assert (await client.experiments(f"{one['field']} is not null"))["total"] == one["runs"]
        for value in one["values"]:
            assert (await client.experiments(f"{one['field']} = {value}"))["total"]


async def test_too_many_names_are_said_to_be(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(names, "MAX_NAMES", 1)
    found = await client.experiment_names()
    assert ([one["name"] for one in found["metrics"]], found["complete"]) == (["loss"], False)


async def test_a_view_is_saved_listed_and_removed(api: Api, client: AsyncClient) -> None:
    saved = await client.save_view("../a b?", "status=failed")
    assert (await client.views())["views"] == [saved]
    await client.remove_view("../a b?")
    assert (await client.views())["views"] == []
    with pytest.raises(InvalidRequest, match="query"):
        await client.save_view("long", "x" * 2049)
    api.node.replica.state = replace(api.node.state(), level=12)
    with pytest.raises(NotBuilt, match="upgrade"):
        await client.save_view("early", "")


async def test_a_member_changes_their_own_views(api: Api) -> None:
    add_project(api.node, "vision")
    headers = headers_of(api.node, vision=Role.SUBMIT)
    for query in ("sort=loss", "sort=step"):
        wish = {"name": "mine", "query": query}
        saved = (await api.call("POST", "/api/views", json=wish, headers=headers)).json
        assert (saved["project"], saved["query"]) == ("vision", query)
    assert (await api.call("DELETE", "/api/views?name=mine", headers=headers)).status == 204


@given(st.text("a= '\"\n#"))
def test_a_command_is_split_as_a_shell_does(command: str) -> None:
    try:
        words = shlex.split(command)
    except ValueError:
        return
    assert params._words(command) == words
