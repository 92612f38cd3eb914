"""The results of a comparison, their exit code and their console output."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from rich.console import Console
from rich.table import Table

from bench.compare.sides import CHECKOUT, Commits
from bench.compare.stage import Figure, Values
from bench.compare.verdict import MIN_ROUNDS, THRESHOLD, Verdict, judge
from bench.table import figure as digits
from bench.table import median

FAILED, WORSE = 1, 3
"""Exit codes."""
NOISY = 1.25
"""The slowdown factor above which an inconclusive metric is reported as noisy, if its interval reaches it."""


class Row(Struct, frozen=True, kw_only=True):
    """The measurements of one metric on both versions."""

    figure: Figure
    base: list[float]
    checkout: list[float]
    """The checkout's value in each round, paired with ``base``."""
    verdict: Verdict | None = None


class Comparison(Struct, frozen=True, kw_only=True):
    """The complete result of one comparison."""

    commits: Commits
    quick: bool
    started_at: str
    wall_s: float
    environment: dict[str, str | int | float]
    rows: list[Row]
    not_measurable: dict[str, str]
    """The reason for each part that the commit or this machine does not support."""
    failures: dict[str, str]
    """The error of each part that has no verdict."""


def row_of(figure: Figure, rounds: Sequence[Sequence[Values]] = ()) -> Row:
    """Build a metric's row and verdict from the (base, checkout) values of each round."""
    base, checkout = ([pair[at][figure] for pair in rounds] for at in (0, 1))
    judged = figure.judged and len(rounds) >= MIN_ROUNDS
    verdict = judge(base, checkout, figure.better) if judged else None
    return Row(figure=figure, base=base, checkout=checkout, verdict=verdict)


def exit_code(comparison: Comparison) -> int:
    """Return the exit code, which is 0 only if something was compared and nothing failed or regressed."""
    outcomes = {row.verdict.outcome for row in comparison.rows if row.verdict}
    if "worse" in outcomes:
        return WORSE
    return FAILED if comparison.failures or not outcomes else 0


def conclusion(comparison: Comparison) -> list[str]:
    """Return the summary lines: first the gaps in the measurements, then the overall result."""
    base, lines = comparison.commits.base, []
    judged = [(row, row.verdict) for row in comparison.rows if row.verdict]
    lines += [f"Not measurable: {part}: {why}." for part, why in comparison.not_measurable.items()]
    lines += [f"FAILED: {part}: {why}" for part, why in comparison.failures.items()]
    if noisy := [
        f"{row.figure.quantity} (measured: {verdict.loss:.2f})"
        for row, verdict in judged
        if verdict.outcome == "no clear difference" and verdict.high >= NOISY
    ]:
        lines.append(
            f"Too noisy to rule out a loss of {NOISY}: {'; '.join(noisy)}. "
            "Use a quiet machine, or --only with more --rounds."
        )
    worse = [
        f"{row.figure.quantity}, by a factor of {verdict.loss:.2f} "
        f"({digits(median(row.base))} to {digits(median(row.checkout))} {row.figure.unit})"
        for row, verdict in judged
        if verdict.outcome == "worse"
    ]
    if worse:
        return [*lines, f"Worse than {base}: {'; '.join(worse)}."]
    if not judged:
        return [*lines, f"Nothing was compared with {base}."]
    whole = len(judged) == sum(row.figure.judged for row in comparison.rows)
    return [*lines, f"Nothing {'' if whole else 'that was compared '}is clearly worse than {base}."]


def title(commits: Commits) -> str:
    """Return a title that names both versions."""
    changes = " with uncommitted changes" if commits.dirty else ""
    return f"{CHECKOUT} ({commits.head}{changes}) beside {commits.base}"


def show(comparison: Comparison, console: Console) -> None:
    """Print the table, with medians of the rounds, and then the conclusion."""
    table = Table(title=title(comparison.commits) + (", quick" if comparison.quick else ""))
    for heading in ("part", "figure", "unit"):
        table.add_column(heading, no_wrap=heading == "figure")
    for heading in (comparison.commits.base, "checkout", "loss", "99 % interval", "rounds"):
        table.add_column(heading, justify="right")
    table.add_column("verdict")
    for row in comparison.rows:
        figure, verdict = row.figure, row.verdict
        no_verdict = "not measurable" if figure.part in comparison.not_measurable else "FAILED"
        table.add_row(
            figure.part if figure.judged else "",
            figure.quantity if figure.judged else f"  {figure.quantity}",
            figure.unit,
            *(digits(median(values) if values else None) for values in (row.base, row.checkout)),
            f"{verdict.loss:.2f}" if verdict else "",
            f"{digits(verdict.low)} to {digits(verdict.high)}" if verdict else "",
            str(len(row.base)),
            verdict.outcome if verdict else no_verdict if figure.judged else "",
            style="bold red" if verdict and verdict.outcome == "worse" else None,
        )
    console.print(table)
    console.print(
        f"loss > 1: {CHECKOUT} is worse. A difference is clear from a factor of {THRESHOLD} on, "
        "if its interval leaves out 1."
    )
    for line in conclusion(comparison):
        console.print(line, markup=False, highlight=False, soft_wrap=True)
