"""Deliberate bugs in how DistroML continues a run, each with a chain in which one checker must notice it."""

from __future__ import annotations

import threading
import time
from pathlib import Path

from chaos.changes import runs
from chaos.changes.plans import Change, Ending, Link, Plan, Script
from chaos.files.mutants import Bug
from chaos.mutants import Verdict
from chaos.under_test.edits import Edit, returning


class Mutant(Bug, frozen=True, kw_only=True):
    """A bug in continuing, with the chain that shows it."""

    plan: Plan


def play(mutant: Mutant, folder: Path) -> Verdict:
    """Play a mutant's chain. It is caught if its checker finds a violation."""
    began_s = time.monotonic()
    found = runs.run(mutant.plan, folder, threading.Event(), [mutant.edit]).violations
    return Verdict.of(found, mutant.caught_by, folder, time.monotonic() - began_s)


def _chain(
    *changes: Change, ending: Ending = Ending.SIGTERM, confirms: bool = False, **habits: bool
) -> Plan:
    """Return a plan with one link, for a script with these ``habits``."""
    link = Link(ending=ending, step=14, changes=changes, confirms_at_once=confirms)
    return Plan(script=Script(**habits), links=(link,))


_INSIDE = "runtime.script.inside"
_EDITS, _UNDO = f"{_INSIDE}.state.edits", f"{_INSIDE}.injected.workdir.undo"
_WORDING = f"{_INSIDE}.restore.rollback.kept.starts.wording"

MUTANTS = (
    Mutant(
        name="changes-unasked",
        breaks="a run continues with a new rate that nobody has confirmed",
        edit=returning(_WORDING, "unconfirmed", "''"),
        caught_by="asks_first",
        plan=_chain(Change.RATE_VARIABLE),
    ),
    Mutant(
        name="changes-unnamed",
        breaks="the terminal does not say what has changed",
        edit=returning(_WORDING, "listed", "'something'"),
        caught_by="changes_named",
        plan=_chain(Change.DATA, confirms=True),
    ),
    Mutant(
        name="library-asked-about",
        breaks="a new version of a library is refused, although no value has changed",
        edit=Edit(
            f"distroml.{_INSIDE}.restore.rollback.kept.starts.review",
            "self._everywhere(changes.certain)",
            "self._everywhere([*changes.certain, *changes.libraries])",
        ),
        caught_by="continues",
        plan=_chain(Change.LIBRARY),
    ),
    Mutant(
        name="token-stored",
        breaks="a state holds the script's credentials",
        edit=returning(f"{_EDITS}.credentials", "withheld", "_[0]"),
        caught_by="secrets_kept",
        plan=_chain(),
    ),
    Mutant(
        name="signal-saves-no-step",
        breaks="a signal saves the last snapshot instead of the present step",
        edit=Edit(
            f"distroml.{_INSIDE}.restore.rollback.kept.keeping",
            "if self._quiet_until_s is None and not is_late:",
            "if False:",
        ),
        caught_by="work_kept",
        plan=_chain(),
    ),
    Mutant(
        name="lost-removals-fail",
        breaks="a continued run fails on removing a checkpoint that the lost steps have removed",
        edit=returning(f"{_UNDO}.repeats", "is_done", "False", is_method=True),
        caught_by="ends_as_told",
        plan=_chain(ending=Ending.SIGKILL, lists_checkpoints=True),
    ),
    Mutant(
        name="refusal-empties-log",
        breaks="a refusal leaves what the setup has written",
        edit=returning(
            f"{_INSIDE}.restore.rollback.files.keeper", "undo_setup", "None", is_method=True
        ),
        caught_by="refusal_changes_nothing",
        plan=_chain(Change.RATE_CONFIG, empties_log=True),
    ),
    Mutant(
        name="earlier-saves-rotated",
        breaks="a run with a new output folder removes the checkpoints in the earlier one",
        edit=returning(f"{_UNDO}.recording.sparing", "_spares", "False", is_method=True),
        caught_by="others_untouched",
        plan=_chain(Change.OUT, confirms=True, lists_checkpoints=True),
    ),
    Mutant(
        name="old-schedule-stays",
        breaks="an extended run keeps the schedule that has run out",
        edit=returning(f"{_EDITS}.schedules", "renew", "False", is_method=True),
        caught_by="same_as_oracle",
        plan=_chain(Change.STEPS, ending=Ending.FINISH, confirms=True, has_scheduler=True),
    ),
)
