"""Facts about how a script would recover from a failure, which ``model.layout.protection`` evaluates."""

from __future__ import annotations

import time

from msgspec.structs import replace

from distroml.common.text.losses import NO_SNAPSHOTS
from distroml.model.layout.protection import rereading
from distroml.model.layout.script_facts import (
    Recovery,
    Resizing,
    Resumption,
    ScriptFact,
    StoredSave,
)
from distroml.model.layout.script_plan import Front, Observed, Plan, plan_of
from distroml.runtime.script.inside.injected.line import STATE_SOCKET
from distroml.runtime.script.inside.options import options_in
from distroml.runtime.script.worker.processes.program import Program
from distroml.runtime.script.worker.progress.resuming import resumption_shown
from distroml.runtime.script.worker.progress.tracker import ScriptProgress
from distroml.runtime.script.worker.survivors.survival import Survival
from distroml.runtime.workspace.workdir.interface import WorkingDirectory

UNSEEN_STEPS_S = 60.0
"""The time without a visible step after which a script is provisionally assumed to recover by restart."""
LONG_REREADING_S = 10
"""The time for reading data again from which it is reported."""


class RecoveryEvidence:
    """A collector of evidence on how one rank's script recovers, and on its newest checkpoint.

    It lives as long as the worker, because what a restart has shown still holds after later recoveries.
    """

    def __init__(self, folder: WorkingDirectory) -> None:
        self._folder = folder
        self._resumption = Resumption.UNKNOWN
        self._is_restart = self._has_survivors = False
        self._save: StoredSave | None = None
        self._first_save: StoredSave | None = None
        """The newest stored checkpoint at the start of the generation."""
        self._looked_at: object = None
        self._began_s = 0.0
        self._has_warned_of_rereading = False
        self._global_batch: tuple[str | None, int] = None, 0
        """The last global batch that was known, behind the ``WORLD_SIZE`` that had it."""

    def begin(self, progress: ScriptProgress, *, is_restart: bool, has_survivors: bool) -> None:
        """Start a generation whose working directory is ready."""
        self._is_restart, self._has_survivors = is_restart and not has_survivors, has_survivors
        self._began_s, self._looked_at = time.monotonic(), None
        self._first_save = self._newest_save(progress)

    def fact(
        self, program: Program, progress: ScriptProgress, survival: Survival, *, has_ended: bool
    ) -> ScriptFact:
        """Return the script's current recovery mechanism, risk and newest checkpoint."""
        fact = self._assess(program, progress, survival, has_ended=has_ended)
        is_launched, saves = bool(program.launch.streams), progress.saves
        other = StoredSave(*max(saves.items())) if is_launched and saves and not fact.save else None
        return replace(
            fact,
            is_launched=is_launched,
            has_state_dir=is_launched and STATE_SOCKET in program.launch.environment,
            has_framework=program.has_framework,
            library=program.library,
            has_loop=program.has_loop,
            other_save=other,
            plan=_plan(program, fact),
            resizing=self._resizing(program),
            is_elastic=program.elastic_loop is not None,
        )

    def _resizing(self, program: Program) -> Resizing | None:
        """Return the script's report on other numbers of ranks. Its global batch outlasts a restart at the same size."""
        if (resizing := program.resizing) is None:
            return None
        size = program.launch.environment.get("WORLD_SIZE")
        if resizing.global_batch or size != self._global_batch[0]:
            self._global_batch = size, resizing.global_batch
        return replace(resizing, global_batch=self._global_batch[1])

    def _assess(
        self, program: Program, progress: ScriptProgress, survival: Survival, *, has_ended: bool
    ) -> ScriptFact:
        save = self._newest_save(progress)
        if self._is_restart and (progress.counted or progress.has_ignored_saves):
            self._resumption = resumption_shown(
                progress, had_save=self._first_save is not None, had_files=self._folder.saved
            )
            if save and save == self._first_save and save.step is None:
                save = StoredSave(save.modified_ns, progress.resume_step or None)
        resumption, elastic = self._resumption, program.elastic_loop
        if elastic is not None and resumption is not Resumption.FROM_ELSEWHERE:
            resumption = Resumption.BUILT_IN
        elif resumption is Resumption.UNKNOWN and program.needs_resume_argument:
            resumption = Resumption.NEEDS_ARGUMENT
        risk = survival.risk(has_ended=has_ended)
        if (interval := program.snapshot_interval) is not None:
            # A restart from memory shows nothing about the script's own saves.
            if not progress.has_ignored_saves:
                is_trainer = program.needs_resume_argument
                resumption = Resumption.NEEDS_ARGUMENT if is_trainer else Resumption.UNKNOWN
            return ScriptFact(
                recovery=Recovery.MEMORY if interval else Recovery.UNKNOWN,
                risk=program.risk,
                save=save,
                resumption=resumption,
                copy_every_n_steps=interval or 1,
                is_interval_estimate=program.is_interval_estimate,
                rereading_s=_long_rereading_s(program),
            )
        is_late = time.monotonic() - self._began_s >= UNSEEN_STEPS_S
        is_shown = (
            progress.stepped_s is not None or has_ended or is_late or save != self._first_save
        )
        if survival.is_plain and not is_shown and program.observed.front is Front.NONE:
            return ScriptFact(save=save, resumption=resumption)  # a marked loop may still come
        return ScriptFact(
            recovery=self._recovery(
                program, progress, survival, has_ended=has_ended, is_shown=is_shown
            ),
            risk=risk,
            save=save,
            resumption=resumption,
            has_pieces=elastic is not None and elastic.has_pieces,
            copy_every_n_steps=elastic.copy_every_n_steps if elastic else 1,
        )

    def take_warnings(self, program: Program) -> list[tuple[str, str]]:
        """Return the new warnings for the terminal about a script that restarts from memory, each with its kind.

        An obstacle's kind is its code, since the variables that it lists may differ from step to step.
        """
        if program.snapshot_interval is None:
            return []
        risks = [program.new_risks.popleft() for _ in range(len(program.new_risks))]
        warnings = [(f"{NO_SNAPSHOTS}: {risk}", risk.code) for risk in risks]
        if not self._has_warned_of_rereading and (seconds := _long_rereading_s(program)):
            self._has_warned_of_rereading = True
            warnings.append((str(rereading(seconds)), ""))
        return warnings

    def _recovery(
        self,
        program: Program,
        progress: ScriptProgress,
        survival: Survival,
        *,
        has_ended: bool,
        is_shown: bool,
    ) -> Recovery:
        has_stepped = progress.stepped_s is not None
        if program.elastic_loop is not None:
            return Recovery.SURVIVORS if has_stepped or has_ended else Recovery.UNKNOWN
        if survival.in_place and not survival.is_plain:
            is_past_the_first = progress.step > (progress.resume_step or 0) or self._has_survivors
            return Recovery.SURVIVORS if is_past_the_first or has_ended else Recovery.UNKNOWN
        if survival.in_place:
            return Recovery.RESTART if progress.fallback or has_ended else Recovery.UNKNOWN
        return Recovery.RESTART if is_shown else Recovery.UNKNOWN

    def _newest_save(self, progress: ScriptProgress) -> StoredSave | None:
        stored, times = self._folder.stored_files(), progress.save_times
        if (looked_at := (stored, times.revision, progress.saves)) != self._looked_at:
            known = dict(progress.saves)
            if self._save is not None and self._save.step is not None:  # both records are bounded
                known.setdefault(self._save.modified_ns, self._save.step)
            self._looked_at, self._save = looked_at, times.newest(stored, known)
        return self._save


def _plan(program: Program, fact: ScriptFact) -> Plan | None:
    """Return the plan of the script's controller, or of what the worker sees of a script that has none."""
    observed = program.observed
    if program.elastic_loop is not None:
        observed = Observed(Front.ELASTIC)
    elif observed.front is Front.NONE and (program.has_framework or program.has_caught_up):
        observed = Observed(Front.FRAMEWORK)
    if fact.risk is not None and fact.recovery in (Recovery.RESTART, Recovery.UNKNOWN):
        observed = replace(observed, obstacle=fact.risk)
    elif fact.recovery is Recovery.UNKNOWN:
        return None
    return plan_of(options_in(program.launch.environment), observed)


def _long_rereading_s(program: Program) -> int:
    return program.rereading_s if program.rereading_s >= LONG_REREADING_S else 0
