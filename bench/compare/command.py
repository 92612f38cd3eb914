"""Runs a comparison: prepares both versions, then runs each stage within its share of the time limit."""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from bench.compare import datasets, reads, real, saves, submits, training
from bench.compare.report import Comparison, Row, row_of, title
from bench.compare.sides import CHECKOUT, Commits, Side, files_at, prepare
from bench.compare.stage import Scale, Setup, Stage
from bench.compare.turns import take_turns
from bench.compare.verdict import MIN_ROUNDS
from bench.data.samples import Corpus
from bench.parts import Say
from bench.table import environment
from tests.compat.versions import ROOT

PARTS = ("recovery", "steps", "submit", "read", "save", "data", "finetune", "link")
OPTIONS = frozenset({"rounds"})
STAGES = (
    reads.STAGE,
    saves.STAGE,
    datasets.STAGE,
    submits.STAGE,
    training.STAGE,
    real.FINETUNE,
    real.LINK,
)
"""The stages in execution order. Short ones come first, since unused time passes to later stages."""
LIMIT_S = 1740.0
"""The time limit for all measurements, which leaves one minute out of thirty for shutdown."""

FULL = Scale(
    rounds=10,
    more_rounds=10,
    kills=3,
    steps_s=2.0,
    submit_s=1.0,
    read_s=0.4,
    read_jobs=300,
    state_bytes=384 * 2**20,
    corpus=Corpus(files=4, samples_per_file=8192),
)
QUICK = Scale(
    rounds=4,
    more_rounds=4,
    kills=3,
    steps_s=1.0,
    submit_s=0.5,
    read_s=0.2,
    read_jobs=50,
    state_bytes=96 * 2**20,
    corpus=Corpus(files=4, samples_per_file=2048),
)


async def run(
    commits: Commits,
    quick: bool,
    directory: Path,
    say: Say,
    only: tuple[str, ...] = (),
    rounds: int | None = None,
) -> Comparison:
    """Compare the two versions on all parts, or on those in ``only``.

    ``rounds`` sets the exact number of rounds. More rounds than the default also extend the time limit.

    Raises:
        Broken: a package does not compile.
        Unusable: git cannot provide the files of the commit.
    """
    began_s, started_at, facts = time.monotonic(), datetime.now(UTC), environment(directory)
    scale = QUICK if quick else FULL
    if rounds is not None:
        scale = replace(scale, rounds=rounds, more_rounds=0)
    say(title(commits))
    sides = (
        prepare(commits.base, files_at(commits.base), directory / "old"),
        prepare(CHECKOUT, ROOT, directory / "new"),
    )
    deadline_s = began_s + LIMIT_S * max(1, scale.rounds / FULL.rounds)
    rows, not_measurable, failures = await measure(
        STAGES, sides, frozenset(only or PARTS), scale, directory, deadline_s, say
    )
    return Comparison(
        commits=commits,
        quick=quick,
        started_at=started_at.isoformat(timespec="seconds"),
        wall_s=round(time.monotonic() - began_s, 1),
        environment=facts,
        rows=sorted(rows, key=lambda row: PARTS.index(row.figure.part)),
        not_measurable=not_measurable,
        failures=failures,
    )


async def measure(
    stages: Sequence[Stage],
    sides: tuple[Side, Side],
    parts: frozenset[str],
    scale: Scale,
    directory: Path,
    deadline_s: float,
    say: Say,
) -> tuple[list[Row], dict[str, str], dict[str, str]]:
    """Run the stages. Return a row per metric, the reasons for unmeasurable parts, and the errors of failed ones."""
    rows: list[Row] = []
    not_measurable: dict[str, str] = {}
    failures: dict[str, str] = {}
    waiting: list[Stage] = []
    for stage in stages:
        figures = tuple(figure for figure in stage.figures if figure.part in parts)
        missing = [module for module in stage.needs if not sides[0].has(module)]
        why = f"{sides[0].name} has no {', '.join(missing)}" if missing else stage.missing_here()
        if why:
            rows += map(row_of, figures)
            not_measurable |= {figure.part: why for figure in figures}
        elif figures:
            waiting.append(replace(stage, figures=figures))
    for number, stage in enumerate(waiting):
        name = " and ".join(dict.fromkeys(figure.part for figure in stage.figures))
        share = stage.usual_s / sum(pending.usual_s for pending in waiting[number:])
        limit_s, place = (
            share * max(0, deadline_s - time.monotonic()),
            directory / f"stage-{number}",
        )
        setups = [
            Setup(side=side, scale=scale, parts=parts, directory=place / side.path.name)
            for side in sides
        ]
        for setup in setups:
            setup.directory.mkdir(parents=True)
        say(f"{name}: starting")
        rounds = await take_turns(stage, setups, limit_s, partial(_say_of, name, say))
        shutil.rmtree(place, ignore_errors=True)
        rows += [row_of(figure, () if rounds.error else rounds.values) for figure in stage.figures]
        if rounds.error:
            failures[name] = (
                f"{rounds.error}\nRepair that side, name another commit, or leave this part out with --only."
            )
        elif len(rounds.values) < MIN_ROUNDS:
            failures[name] = (
                f"only {len(rounds.values)} of the {MIN_ROUNDS} rounds that a verdict needs fitted into {limit_s:.0f} s. "
                "Use a quiet machine, or give it all the time with --only."
            )
    return rows, not_measurable, failures


def _say_of(name: str, say: Say, text: str) -> None:
    say(f"{name}: {text}")
