"""Runs chains side by side, each under ``distroml-run`` and, once it has finished there, under torchrun."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from chaos.changes import checkers, oracle
from chaos.changes.checkers import Chain
from chaos.changes.plans import Plan
from chaos.changes.play import Play
from chaos.changes.records import History
from chaos.changes.site import Site
from chaos.files.launching import PRODUCT
from chaos.files.runs import described, made_for, side_by_side
from chaos.launcher.schedule import OURS, TORCHRUN
from chaos.records import Judged, Violation
from chaos.tally import tallied
from chaos.under_test.edits import Edit, copy_edited

PLAN, HISTORY, TIMELINE = "changes.json", "history.json", "timeline.txt"


class Verdict(Struct, Judged, frozen=True):
    """A judged chain."""

    chain: Chain
    violations: Sequence[Violation]

    def __str__(self) -> str:
        return described(self, self.chain.plan)


def read_plan(folder: Path) -> Plan:
    return msgspec.json.decode((folder / PLAN).read_bytes(), type=Plan)


def judge(folder: Path) -> Verdict:
    """Judge the history in a chain's folder."""
    chain = Chain(read_plan(folder), msgspec.json.decode((folder / HISTORY).read_bytes(), type=History))  # fmt: skip
    return Verdict(chain, checkers.judge(chain))


def run(plan: Plan, folder: Path, ending: threading.Event, edits: Sequence[Edit] = ()) -> Verdict:
    """Play a plan in a new folder, and judge it.

    Args:
        ending: interrupts the run when it is set.
        edits: a mutant's changes to the product.
    """
    folder = made_for(plan, folder, PLAN)
    if edits:
        copy_edited(folder / OURS / PRODUCT, edits)
    try:
        history = History(Play(plan, Site(folder / OURS, plan.script), ending).run())
    finally:
        shutil.rmtree(folder / OURS / PRODUCT, ignore_errors=True)
    if Chain(plan, history).has_finished:
        site = Site(folder / TORCHRUN, plan.script, is_oracle=True)
        history = History(history.starts, oracle.play(history.starts, site, ending))
    (folder / HISTORY).write_bytes(msgspec.json.encode(history))
    (folder / TIMELINE).write_text(_timeline(plan, history))
    return judge(folder)


def run_all(plans: Mapping[Path, Plan], *, jobs: int, keeps_all: bool) -> list[Verdict | None]:
    """Run plans in their folders, and print each verdict as it comes. A chain that the harness spoiled has None."""
    return side_by_side(
        {folder: plan.seed for folder, plan in plans.items()},
        lambda folder, ending: run(plans[folder], folder, ending),
        jobs=jobs,
        keeps_all=keeps_all,
    )


def summary(outcomes: Sequence[Verdict | None]) -> str:
    """Count the verdicts, and what happened in their chains."""
    verdicts = list(filter(None, outcomes))
    played = [(verdict.chain, start) for verdict in verdicts for start in verdict.chain.own]
    trained = [(chain, start) for chain, start in played if start.heard.steps]
    return tallied({
        "chains": [verdict.word.lower() if verdict else "not run" for verdict in outcomes],
        "endings": [start.heard.ending for _, start in trained],
        "changes": [change for chain, start in trained for change in chain.changes_before(start)],
        "damage": [start.damage for _, start in played if start.damage],
        "later starts": ["refused" if start.is_refused else "confirmed" if start.is_confirmed else "unasked" for _, start in played if start.run],
        "chains with violations": [name for verdict in verdicts for name in {found.checker for found in verdict.violations}],
    })  # fmt: skip


def _timeline(plan: Plan, history: History) -> str:
    """Describe each start, with its terminal."""
    lines = [str(plan)]
    for start in history.starts:
        heard, setting = start.heard, start.setting
        steps = f"steps {heard.steps[0]} to {heard.steps[-1]}, {heard.ending}" if heard.steps else "no step"  # fmt: skip
        lines += [f"\n--- {start} in {setting.project}/{setting.out}: {steps}, exit code {heard.code}", heard.terminal]  # fmt: skip
    return "\n".join(lines)
