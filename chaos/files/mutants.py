"""Deliberate bugs in how DistroML treats files, each with a plan under which one checker must notice it."""

from __future__ import annotations

import time
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from chaos.files import catalog, runs
from chaos.files.plans import STEPS, Kill, Loop, Moment, Output, Place, Plan, Series
from chaos.mutants import Verdict
from chaos.under_test.edits import Edit, returning


class Bug(Struct, frozen=True, kw_only=True):
    """One rule that is no longer kept, and the checker that is to notice it."""

    name: str
    breaks: str
    edit: Edit
    caught_by: str
    short: bool = False
    """Belongs to the short set, which ``make test-chaos`` plays."""


class Mutant(Bug, frozen=True, kw_only=True):
    """A bug about files, with the plan that shows it."""

    plan: Plan


def play(mutant: Mutant, folder: Path) -> Verdict:
    """Run a mutant under its plan. It is caught if its checker finds a violation."""
    began_s = time.monotonic()
    verdict = runs.run(mutant.plan, folder, torchrun=False, edits=[mutant.edit])
    return Verdict.of(verdict.violations, mutant.caught_by, folder, time.monotonic() - began_s)


_INJECTED = "runtime.script.inside.injected"
_UNDO, _POLICY = f"{_INJECTED}.workdir.undo", f"{_INJECTED}.standby.guard.policy"
_CUTTING = "runtime.script.inside.restore.rollback.files.cutting"
_ALL = tuple(range(STEPS))
_SAVES = Series(name="checkpoint", writer="with_torch", rotation="Remembered", steps=(0, 6, 11, 16), size=2**20)  # fmt: skip
_LOG = Output(name="loss", writer="append", steps=_ALL)
_CALM = Plan(outputs=(_LOG,), series=(_SAVES,), awaits_standby=False)
_KILLED = replace(_CALM, every=10, kills=(Kill(step=9),), visits_failures=True)
"""A kill after a rotation that no snapshot has followed."""

MUTANTS = (
    Mutant(
        name="standby-unguarded",
        breaks="the guard lets a standby process make any system call",
        edit=returning(_POLICY, "judge", "_PASSES"),
        caught_by="standby_changes_nothing",
        plan=replace(
            _CALM,
            loop=Loop.UNMARKED,
            awaits_standby=True,
            outputs=(Output(name="seen", writer="MappedTensor", place=Place.VOLUME, first=Moment.IMPORT, steps=_ALL),),
        ),
    ),
    Mutant(
        name="rehearsal-unguarded",
        breaks="the guard lets a rehearsal change files",
        edit=Edit(
            f"distroml.{_POLICY}",
            "if scope.owns(target) or _is_harmless(",
            "if scope.role == REHEARSAL or scope.owns(target) or _is_harmless(",
        ),
        caught_by="same_as_torchrun",
        plan=replace(
            _CALM,
            rehearses=True,
            awaits_standby=True,
            outputs=(Output(name="export", writer="with_c", first=Moment.SETUP, steps=(3,)),),
        ),
    ),
    Mutant(
        name="undo-log-stays",
        breaks="a finished run leaves its undo log behind",
        edit=returning(f"{_UNDO}.segments", "discard", "None", is_method=True),
        caught_by="same_as_torchrun",
        plan=_CALM,
    ),
    Mutant(
        name="others-writes-undone",
        breaks="a recovery puts a file back although another program has written it since",
        edit=returning(f"{_UNDO}.verdicts", "doubt_about", "''"),
        caught_by="others_writes_kept",
        plan=replace(_KILLED, outputs=(Output(name="scores", writer=catalog.SCORES[2], steps=_ALL, is_shared=True),)),
    ),
    Mutant(
        name="others-lines-cut",
        breaks="a recovery takes every line of a shared log for the run's own",
        edit=returning(_CUTTING, "_is_own", "True", is_method=True),
        caught_by="others_writes_kept",
        plan=replace(_KILLED, outputs=(replace(_LOG, is_shared=True),)),
    ),
    Mutant(
        name="logs-cut-too-far",
        breaks="a recovery cuts lines off a log that are older than its snapshot",
        edit=Edit(f"distroml.{_CUTTING}", "os.truncate(path, size)", "os.truncate(path, 0)"),
        caught_by="outputs_kept",
        plan=_KILLED,
    ),
    Mutant(
        name="undone-saves-deleted",
        breaks="a recovery does not keep what it takes away",
        edit=Edit(f"distroml.{_UNDO}.moves", "kept=aside.reserve(path)", "kept=''"),
        caught_by="checkpoints_kept",
        plan=_KILLED,
    ),
    Mutant(
        name="undone-saves-unnamed",
        breaks="a recovery does not say where it keeps what it takes away",
        edit=returning(f"{_UNDO}.aside", "news", "[]", is_method=True),
        caught_by="checkpoints_kept",
        plan=_KILLED,
    ),
    Mutant(
        name="only-save-undone",
        breaks="a recovery takes a save away although native code has deleted the one before",
        edit=returning(f"{_UNDO}.verdicts", "_only_save", "None", is_method=True),
        caught_by="checkpoints_kept",
        plan=replace(_KILLED, series=(replace(_SAVES, tool="c"),)),
    ),
    Mutant(
        name="rotation-cannot-repeat",
        breaks="a repeated step fails on deleting a save that a tight disk could not hold",
        edit=returning(f"{_UNDO}.repeats", "is_done", "False", is_method=True),
        caught_by="finishes",
        plan=replace(_KILLED, resumes=True, series=(replace(_SAVES, place=Place.TIGHT),)),
    ),
    Mutant(
        name="old-versions-pile-up",
        breaks="every version of a checkpoint is held until two more snapshots are taken",
        edit=returning(f"{_UNDO}.recording.holding", "_release", "None", is_method=True),
        caught_by="space_bounded",
        plan=replace(_CALM, every=10, series=(replace(_SAVES, steps=_ALL),)),
    ),
)  # fmt: skip
