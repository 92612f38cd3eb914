"""The order of a drill's runs: one without failures, one for each kill, and the same kills on a patched copy."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.cli import terminal
from distroml.client.code.package import Package
from distroml.local_cluster.drill import landmarks, text, verdicts
from distroml.local_cluster.drill.landmarks import Landmarks
from distroml.local_cluster.drill.patch import files, proof, proposal
from distroml.local_cluster.drill.patch.proposal import Proposal
from distroml.local_cluster.drill.patch.sources import NoPatch
from distroml.local_cluster.drill.records import Kill, Run
from distroml.local_cluster.drill.runs import Runner
from distroml.local_cluster.drill.verdicts import Patch, Report, Verdict


async def compare(runner: Runner) -> tuple[Report, bytes]:
    """Run the drill, and return its report and the diff of its patch."""
    request, package = runner.request, runner.submission.package or Package()
    calm, seen, notes = await _run_calm(runner, package)
    found = _propose(runner, package)  # at once, since the user may go on editing
    steps = landmarks.kill_steps(calm, seen, request.kill_step)
    if not steps:
        return verdicts.judge(calm), b""
    kills = [Kill(rank=request.kill_rank, step=step) for step in steps]
    # The cluster cannot spare a second node.
    report = await _try_kills(
        runner, calm, seen, [replace(kills[0], node=request.lose_node), *kills[1:]]
    )
    report.notes.extend(notes)
    if not proof.is_unprotected(calm, report):
        return report, b""
    if isinstance(found, NoPatch):
        return replace(report, patch=Patch(reason=str(found))), b""
    if reason := proof.why_not_tried(found, report):
        patch = proof.unproved(found, package.root, reason)
    else:
        runs = await _try_patch(runner, found, calm, kills)
        patch = proof.judge(found, package.root, calm, runs, seen)
    if patch.held and request.apply:
        patch.why_not_applied = files.apply(package.root, found.changes)
        patch.applied, patch.reason = (
            not patch.why_not_applied,
            patch.reason or patch.why_not_applied,
        )
    return replace(report, patch=patch), proof.diff_of(found, package.root)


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
        return proposal.propose(*files.observed(runner.stacks, package))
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


async def _try_patch(runner: Runner, found: Proposal, calm: Run, kills: list[Kill]) -> list[Run]:
    """Try the kills on a patched copy, for as long as the patch holds."""
    places = " and ".join(mark.place for mark in found.marks)
    copy = runner.patched({file: change.new for file, change in found.changes.items()})
    runs: list[Run] = []
    for name, kill in zip(("patched", "patched_again"), kills, strict=False):
        terminal.note(f"Running a copy with a patch at {places}, and killing {text.victim(kill)}")
        runs.append(await _repeat(copy, name, calm, kill, is_first=not runs))
        if proof.failure(calm, runs[-1]):
            break
    return runs


async def _repeat(
    runner: Runner, name: str, calm: Run, kill: Kill | None = None, *, is_first: bool = False
) -> Run:
    """Repeat the undisturbed run. Only the first kill waits for warm processes, so that a second one tries a restart."""
    steps = calm.steps + calm.has_ended  # such a run must end by itself again
    return await runner.run(name, steps, kill, awaits_standby=is_first)
