"""The order of a drill's runs: one without failures, one for each kill, and the same kills on a marked copy."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from distroml.cli import terminal
from distroml.client.code.package import Package
from distroml.local_cluster.drill import landmarks, text, verdicts
from distroml.local_cluster.drill.landmarks import Landmarks
from distroml.local_cluster.drill.patch import files, proof, proposal, storing
from distroml.local_cluster.drill.patch.proposal import Proposal
from distroml.local_cluster.drill.patch.sources import NoPatch
from distroml.local_cluster.drill.records import Kill, Run
from distroml.local_cluster.drill.runs import Runner
from distroml.local_cluster.drill.verdicts import Patch, Report, Verdict
from distroml.runtime.script.inside.fronts.loops.stored.file import NAME
from distroml.runtime.script.inside.fronts.loops.stored.reading import text_in

MAX_WIDENINGS: Final = 2
"""How often a drill adds the packages whose objects have stopped the snapshots."""


async def compare(runner: Runner) -> tuple[Report, bytes]:
    """Run the drill, and return its report and the diff of its patch."""
    request, package = runner.request, runner.submission.package or Package()
    old_marks = text_in(package.root) if runner.submission.package else ""
    if old_marks:  # distroml-run would use the file even if it is ignored
        runner = runner.having({NAME: old_marks.encode()})
    calm, seen, notes = await _run_calm(runner, package)
    found = _propose(runner, package)  # at once, since the user may go on editing
    steps = landmarks.kill_steps(calm, seen, request.kill_step)
    if not steps:
        return verdicts.judge(calm), b""
    kills = [Kill(rank=request.kill_rank, step=step) for step in steps]
    # The cluster cannot spare a second node.
    first_kills = [replace(kills[0], node=request.lose_node), *kills[1:]]
    trial = None if isinstance(found, NoPatch) else _Trial(runner, found, calm, seen, old_marks)
    patch = None
    if trial and request.mark and not request.lose_node and proof.is_unprotected(calm):
        # The user is going to run with the marks, so the verdict is about them, if they hold.
        patch, runs = await trial.prove(kills)
        if patch.held:
            return _with(_verdict_on_marks(calm, seen, runs), notes, trial.keep(patch)), b""
    report = await _try_kills(runner, calm, seen, first_kills)
    if not proof.is_unprotected(calm, report):
        return _with(report, notes, None), b""
    if trial is None:
        return _with(report, notes, Patch(reason=str(found))), b""
    if reason := proof.why_not_tried(report):
        patch = proof.unproved(trial.found, package.root, reason)
    elif patch is None:
        patch = trial.keep((await trial.prove(kills))[0])
    return _with(report, notes, patch), proof.diff_of(trial.found)


@dataclass
class _Trial:
    """The test of the marks that were found for an undisturbed run."""

    runner: Runner
    found: Proposal
    calm: Run
    seen: Landmarks
    old_marks: str
    """The text of the project's stored marks when the drill began."""

    @property
    def _root(self) -> Path:
        return (self.runner.submission.package or Package()).root

    @property
    def _new_marks(self) -> str:
        found, changed = self.found, self.calm.all_told("changed")
        return storing.merged(self.old_marks, found.stored, found.packages, changed)

    async def prove(self, kills: list[Kill]) -> tuple[Patch, list[Run]]:
        """Try the marks. If a library's objects stop the snapshots, try whether copying them gives the same weights."""
        first = patch, runs = await self._try(kills)
        for _ in range(MAX_WIDENINGS):
            known = {*self.found.packages}
            more = runs[-1].all_told("library") - known
            if patch.held or not more or not self.found.stored:
                break
            terminal.note(
                f"Trying again, with the objects of {', '.join(sorted(more))} in the snapshots"
            )
            self.found = self.found._replace(packages=sorted(known | more))
            patch, runs = await self._try(kills)
        return (patch, runs) if patch.held else first

    async def _try(self, kills: list[Kill]) -> tuple[Patch, list[Run]]:
        """Try the kills on a marked copy, for as long as the marks hold."""
        found, calm = self.found, self.calm
        places = " and ".join(mark.place for mark in found.marks)
        contents = {file: change.new for file, change in found.changes.items()}
        copy = self.runner.patched(contents or {NAME: self._new_marks.encode()})
        runs: list[Run] = []
        for name, kill in zip(("patched", "patched_again"), kills, strict=False):
            terminal.note(f"Running a copy with marks at {places}, and killing {text.victim(kill)}")
            runs.append(await _repeat(copy, name, calm, kill, is_first=not runs))
            if proof.failure(calm, runs[-1]):
                break
        return proof.judge(found, self._root, calm, runs, self.seen), runs

    def keep(self, patch: Patch) -> Patch:
        """Write marks that have held into the project, if the user has asked for that."""
        request = self.runner.request
        if not (patch.held and (request.apply or request.mark) and self.runner.submission.package):
            return patch
        if self.found.stored:
            problem = storing.store(self._root, self.old_marks, self._new_marks)
        else:
            problem = files.apply(self._root, self.found.changes)
        return replace(
            patch, applied=not problem, why_not_applied=problem, reason=patch.reason or problem
        )


def _with(report: Report, notes: list[str], patch: Patch | None) -> Report:
    return replace(report, notes=[*report.notes, *notes], patch=patch)


def _verdict_on_marks(calm: Run, seen: Landmarks, runs: list[Run]) -> Report:
    report, *later = (verdicts.judge(calm, run) for run in runs)
    for second in later:
        report = verdicts.with_second_kill(report, second, seen)
    return replace(report, tried=verdicts.tried(seen, calm, runs), has_marks=True)


async def _run_calm(runner: Runner, package: Package) -> tuple[Run, Landmarks, list[str]]:
    """Return the undisturbed run as far as the others repeat it, its landmarks, and notes on why it went no further."""

    def landmarks_of(run: Run) -> Landmarks:
        try:
            rounds = proposal.rounds(*files.observed(runner.stacks, package))
        except Exception:  # the search for a patch says why
            rounds = {}
        return landmarks.of_run(run, rounds)

    def wants_more(run: Run) -> bool:
        return request.steps is None and landmarks.wants_more(landmarks_of(run), run.steps)

    request = runner.request
    more = "" if request.steps else ", and on to an outer round, an evaluation and a save"
    terminal.note(f"Running {request.fewest_steps} steps without failures{more}")
    whole = await runner.run("calm", request.fewest_steps, wants_more=wants_more)
    seen = landmarks_of(whole)
    calm, notes = landmarks.shortened(whole, seen), []
    if path := whole.told("outside"):
        notes.append(
            f"The drill stopped the program after step {whole.steps}, before it changed {path}. To go past that, give it "
            "a relative output path."
        )
    elif whole.problem and not calm.problem:
        notes.append(f"In later steps and without any kill, the program {whole.problem}")
    return calm, seen, notes


def _propose(runner: Runner, package: Package) -> Proposal | NoPatch:
    try:
        return proposal.propose(*files.observed(runner.stacks, package), stores=runner.request.mark)
    except NoPatch as error:
        return error
    except Exception as error:  # the rest of the drill does not depend on it
        return NoPatch(f"The search for the loops failed; please report this: {error!r}")


async def _try_kills(runner: Runner, calm: Run, seen: Landmarks, kills: list[Kill]) -> Report:
    """Try the kills for as long as the program recovers, and return the report on the worst."""
    report: Report | None = None
    runs: list[Run] = []
    for name, kill in zip(("killed", "killed_again"), kills, strict=False):
        terminal.note(f"Running {calm.steps} steps again, and killing {text.victim(kill)}")
        runs.append(await _repeat(runner, name, calm, kill, is_first=not runs))
        again = None
        if verdicts.needs_second_calm_run(calm, runs[-1]):
            terminal.note(
                "The weights differ; running without failures again to see whether they always do"
            )
            again = await _repeat(runner, "calm_again", calm)
        latest = verdicts.judge(calm, runs[-1], again)
        report = verdicts.with_second_kill(report, latest, seen) if report else latest
        if report.verdict is not Verdict.RECOVERED:
            break
    assert report is not None
    return replace(report, tried=verdicts.tried(seen, calm, runs))


async def _repeat(
    runner: Runner, name: str, calm: Run, kill: Kill | None = None, *, is_first: bool = False
) -> Run:
    """Repeat the undisturbed run. Only the first kill waits for warm processes, so that a second one tries a restart."""
    steps = calm.steps + calm.has_ended  # such a run must end by itself again
    return await runner.run(name, steps, kill, awaits_standby=is_first)
