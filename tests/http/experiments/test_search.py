"""Filters, orders and pages."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.errors import InvalidRequest
from distroml.http.experiments.fields import Run
from distroml.http.experiments.filters import parse_filter
from distroml.http.experiments.ordering import Page, parse_sort
from tests.http.runs import ended

RUNS = [
    Run(
        ended("a", {}, script="./t --lr 0.1 --amp", tags={"v": "1.10", "fold": 9, "by": "c"}),
        {"loss": 0.5, "top 5": 1},
    ),
    Run(
        ended("b", {}, hyperparameters={"lr": 0.01}, tags={"v": "1.1", "fold": 10, "by": "ci"}),
        {"loss": 0.2, "val/loss": 1},
    ),
    Run(
        ended("c", {}, script="./t --lr auto", tags=["best"], notes="it's [ok]"), {"loss": math.nan}
    ),
    Run(ended("d", script="./t", at=2e9, group="g"), {}),
]


def matching(text: str) -> str:
    conditions = parse_filter(text)
    return "".join(run.job.name for run in RUNS if all(one.holds(run) for one in conditions))


@pytest.mark.parametrize(
    ("text", "names"),
    [
        (" ", "abcd"),
        ("metrics.loss<=0.5 AND params.lr>1e-2", "a"),
        ("metrics.loss != 0.5", "bc"),
        ("metrics.loss = nan", "c"),
        ("metrics.loss is null", "d"),
        ("metric.`top 5` == 1", "a"),
        ("metrics.val/loss > -inf", "b"),
        ("params.lr = '0.10'", "a"),
        ("params.hyperparameters.lr in (1e-2, auto)", "bc"),
        ("params.lr not in (0.1)", "bc"),
        ("params.amp = 'True'", "a"),
        ("tags.v = '1.10'", "a"),
        ("tags.fold > 9", "b"),
        ("tags.best IS NOT NULL", "c"),
        ("notes ilike 'IT''S [o_]%'", "c"),
        ("notes like 'IT%'", ""),
        ("attributes.status = failed and group = g", "d"),
        ("created_at > 2026-01-31T12:00+01:00 and duration_s = 10", "d"),
    ],
)
def test_a_filter_selects(text: str, names: str) -> None:
    assert matching(text) == names


@pytest.mark.parametrize(
    ("marked", "told"),
    [
        ("^accuracy < 1", "write metrics.accuracy"),
        ("^metrcs.loss < 1", "perhaps metrics"),
        ("metrics.loss ^~ 1", "one of ="),
        ("metrics.loss < ^low", "a number"),
        ("metrics.loss <^", "a value"),
        ("name = a ^or name = b", "no 'or'"),
        ("name = a ^b", "quotes"),
        ("name = ^'a", "not closed"),
        ("name = a and^", "a field"),
        ("name in (a ^b)", "','"),
        ("tags.a = ^null", "is null"),
        ("status = ^FINISHED", "COMPLETED"),
        ("created_at > ^yesterday", "a time"),
    ],
)
def test_an_error_points_at_the_place(marked: str, told: str) -> None:
    with pytest.raises(InvalidRequest, match=told) as raised:
        parse_filter(marked.replace("^", ""))
    assert raised.value.detail.splitlines()[-1] == "  " + " " * marked.index("^") + "^"


@given(
    st.sampled_from(
        ["metrics.loss", "params.lr", "params.amp", "tags.v", "name", "created_at", ""]
    ),
    st.sampled_from(["=", "<", "like", "not in (", "is", ""]),
    st.text("01e.-'`\"%[\\(),é \n") | st.text(),
)
def test_any_text_selects_or_is_refused(field: str, sign: str, value: str) -> None:
    try:
        answer = matching(f"{field} {sign} {value}")
    except InvalidRequest as error:
        answer = error.detail
    assert answer.startswith("filter, at") or set(answer) <= set("abcd")


def paged(
    sort: str, runs: list[Run], limit: int, cursor: str | None = None
) -> tuple[str, str | None]:
    page = Page(parse_sort(sort), limit, cursor)
    for run in runs:
        page.add(run)
    jobs, cursor = page.finish()
    return "".join(job.name for job in jobs), cursor


@pytest.mark.parametrize(
    ("sort", "names"),
    [
        ("", "dcba"),
        ("metrics.loss", "bacd"),
        ("-metrics.loss", "abcd"),
        ("params.lr DESC", "abcd"),
        ("tags.fold", "abdc"),
        ("tags.by desc, name asc", "bacd"),
    ],
)
def test_an_order_is_the_same_page_by_page(sort: str, names: str) -> None:
    assert paged(sort, RUNS, 4) == (names, None)
    cursor = None
    for name in names:
        shown, cursor = paged(sort, RUNS, 1, cursor)
        assert shown == name
    assert cursor is None


def test_runs_that_come_and_go_shift_no_page() -> None:
    _, cursor = paged("metrics.loss", RUNS, 2)
    later = [*RUNS[2:], Run(ended("e"), {"loss": 0.1})]
    assert paged("metrics.loss", later, 2, cursor) == ("cd", None)
    for wrong in (cursor, "é", ""):
        with pytest.raises(InvalidRequest, match="for this sort"):
            paged("-metrics.loss", later, 2, wrong)
