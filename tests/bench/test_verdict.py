"""What ``bench compare`` makes of the values of its rounds: verdicts, sentences and exit codes."""

from __future__ import annotations

import io
import math
import random
from collections import Counter
from typing import Any

import pytest
from rich.console import Console

from bench.compare.report import Comparison, Row, conclusion, exit_code, row_of, show
from bench.compare.sides import Commits
from bench.compare.stage import Figure
from bench.compare.verdict import judge

SUBMITS = Figure("submit", "submits", "1/s", "higher")
RECOVERY = Figure("recovery", "recovery", "s", "lower")
PHASE = Figure("recovery", "rendezvous", "ms", "lower", judged=False)
DATA = Figure("data", "samples", "1/CPU s", "higher")
UNCLEAR = "no clear difference"
TRIALS = 500


def outcomes(loss: float, noise: float, rounds: int) -> Counter[str]:
    """Count the verdicts of simulated comparisons, with much drift between rounds and ``noise`` within each."""
    rng, found = random.Random(1), Counter[str]()
    for _ in range(TRIALS):
        drift = [rng.lognormvariate(0, 0.5) for _ in range(rounds)]
        base, checkout = (
            [factor * one * rng.lognormvariate(0, noise) for one in drift] for factor in (1, loss)
        )
        found[judge(base, checkout, "lower").outcome] += 1
    return found


@pytest.mark.parametrize("rounds", [3, 4, 10, 20])
@pytest.mark.parametrize(("noise", "most"), [(0.03, 0), (0.5, 0.02 * TRIALS)])
def test_the_same_code_is_hardly_ever_named(rounds: int, noise: float, most: float) -> None:
    assert outcomes(1, noise, rounds)["worse"] <= most


@pytest.mark.parametrize(
    ("loss", "noise", "rounds"), [(1.28, 0.07, 10), (1.28, 0.12, 20), (5, 0.2, 4), (5, 0.07, 3)]
)
def test_real_losses_are_named(loss: float, noise: float, rounds: int) -> None:
    assert outcomes(loss, noise, rounds)["worse"] >= 0.98 * TRIALS


@pytest.mark.parametrize(
    ("better", "checkout", "outcome", "loss"),
    [
        ("higher", 20.0, "worse", 5),
        ("lower", 20.0, "better", 0.2),
        ("higher", 128.0, "better", 1 / 1.28),
        ("lower", 128.0, "worse", 1.28),
        ("lower", 109.0, UNCLEAR, 1.09),
        ("lower", 92.0, UNCLEAR, 0.92),
        ("lower", 100.0, UNCLEAR, 1),
    ],
)
def test_rounds_that_agree_exactly_are_judged_by_direction_and_threshold(
    better: Any, checkout: float, outcome: str, loss: float
) -> None:
    verdict = judge([100.0] * 3, [checkout] * 3, better)
    assert (verdict.outcome, verdict.suspect) == (outcome, False)
    assert (verdict.low, verdict.loss, verdict.high) == pytest.approx((loss,) * 3)


def test_the_interval_is_students() -> None:
    verdict = judge([1.0] * 3, [math.exp(one) for one in (0.1, 0.2, 0.3)], "lower")
    assert math.log(verdict.high) == pytest.approx(0.2 + 9.92 * 0.1 / math.sqrt(3))
    assert (verdict.outcome, verdict.suspect) == (UNCLEAR, True)


def test_one_disturbed_round_neither_makes_nor_hides_a_loss() -> None:
    assert judge([1.0] * 10, [1.0] * 9 + [30.0], "lower").loss == 1
    assert judge([1.0] * 9 + [30.0], [1.28] * 10, "lower").outcome == "worse"


@pytest.mark.parametrize(
    ("checkout", "why"),
    [
        ([1.0, 1.0], "needs 3 rounds of both sides, not 3 and 2"),
        *(([1.0, 1.0, bad], "positive") for bad in (0.0, -1.0, math.nan, math.inf)),
    ],
)
def test_values_that_say_nothing_are_refused(checkout: list[float], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        judge([1.0] * 3, checkout, "lower")


def row(figure: Figure, base: float, *checkout: float) -> Row:
    return row_of(figure, [[{figure: base}, {figure: one}] for one in checkout])


def comparison(*rows: Row, **fields: Any) -> Comparison:
    return Comparison(
        commits=Commits(base="old", head="new", dirty=True),
        quick=False,
        started_at="",
        wall_s=1.0,
        environment={},
        rows=list(rows),
        **{"not_measurable": {}, "failures": {}, **fields},
    )


SAME = row(RECOVERY, 0.2, 0.2, 0.2, 0.2)
WORSE = row(SUBMITS, 1550, 310, 310, 310)


def test_the_last_sentence_names_all_that_got_worse_and_by_how_much() -> None:
    found = comparison(row(RECOVERY, 0.25, 0.32, 0.32, 0.32), row(PHASE, 0, 9, 9, 9), WORSE)
    assert conclusion(found) == [
        "Worse than old: recovery, by a factor of 1.28 (0.250 to 0.320 s); "
        "submits, by a factor of 5.00 (1,550 to 310 1/s)."
    ]


@pytest.mark.parametrize(
    ("found", "code", "last"),
    [
        (comparison(SAME, row(SUBMITS, 1, 2, 2, 2)), 0, "Nothing is clearly worse than old."),
        (comparison(SAME, row_of(DATA), not_measurable={"data": "x"}), 0, "Nothing that was compared"),
        (comparison(SAME, row_of(DATA), failures={"data": "x"}), 1, "Nothing that was compared"),
        (comparison(row_of(DATA), not_measurable={"data": "x"}), 1, "Nothing was compared"),
        (comparison(WORSE, row_of(DATA), failures={"data": "x"}), 3, "Worse than old"),
    ],
)  # fmt: skip
def test_the_exit_code_tells_a_loss_from_a_failure(found: Comparison, code: int, last: str) -> None:
    assert exit_code(found) == code
    assert conclusion(found)[-1].startswith(last)


def test_report_lists_unclear_failed_and_unmeasurable_results() -> None:
    found = comparison(
        row(RECOVERY, 1, 0.5, 2, 8),
        row_of(SUBMITS),
        row_of(DATA),
        not_measurable={"data": "old has none"},
        failures={"submit": "it [crashed]"},
    )
    show(found, Console(file=(file := io.StringIO()), width=140))
    lines = file.getvalue().splitlines()
    assert "this checkout (new with uncommitted changes) beside old" in lines[0]
    for quantity, verdict in (("recovery", UNCLEAR), ("submits", "FAILED"), ("samples", "not measurable")):  # fmt: skip
        assert any(quantity in line and verdict in line for line in lines[:-4])
    assert lines[-4:-2] == ["Not measurable: data: old has none.", "FAILED: submit: it [crashed]"]
    assert "rule out a loss of 1.25: recovery (measured: 2.00)" in lines[-2]
