"""Runs schedules side by side, each under ``distroml-run`` and, where the verdict needs it, under torchrun."""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from chaos import leftovers, network
from chaos.launcher import checkers, folders
from chaos.launcher.records import Started, Struck, finishers, only, starts
from chaos.launcher.schedule import OURS, TORCHRUN, Schedule
from chaos.processes import ROOT
from chaos.records import Judged, Violation
from chaos.run import Invalid
from chaos.tally import tallied
from chaos.under_test.edits import Edit, copy_edited


class Verdict(Struct, Judged, frozen=True):
    """A judged run."""

    run: checkers.Run
    violations: Sequence[Violation]

    def __str__(self) -> str:
        run = self.run
        faults = ", ".join(fault.kind for fault in run.schedule.faults)
        text = f"{self.word}, {run.schedule.resizes or run.schedule.mode}, {run.schedule.hosts} host{'s' * (run.schedule.hosts > 1)}, {faults}: "
        text += "finished" if run.has_finished else "did not finish"
        if run.torchrun is not None:
            text += f", torchrun {'finished' if finishers(run.torchrun) else 'did not finish'}"
        lines = [f"excused: {excuse}" for excuse in checkers.excuses(run)]
        lines += [f"VIOLATION {found.checker}: {found.what}" for found in self.violations]
        return "\n  ".join([text, *lines])


def judge(folder: Path) -> Verdict:
    """Judge the histories in a run's folder.

    Raises:
        Invalid: the folder has none.
    """
    if (history := folders.read_history(folder, OURS)) is None:
        raise Invalid(f"{folder} has no history")
    schedule = folders.read_schedule(folder)
    run = checkers.Run(schedule, history, folders.read_history(folder, TORCHRUN))
    return Verdict(run, checkers.judge(run))


async def run(
    schedule: Schedule, folder: Path, *, torchrun: bool | None = None, edits: Sequence[Edit] = ()
) -> Verdict:
    """Play a schedule in a new folder, and judge it.

    Args:
        torchrun: whether to play it under torchrun too. By default, that happens if we do not finish. It never happens
            with ``--state-dir``, which torchrun does not have, or if the run is to resize with its state.
        edits: a mutant's changes to the product.

    Raises:
        Invalid: the harness has failed.
    """
    if missing := network.missing_for_namespaces():
        raise Invalid(missing)
    await leftovers.remove_of_dead_harnesses()
    folders.write_schedule(folder, schedule)
    if edits:
        copy_edited(folder / folders.PRODUCT, edits)
    try:
        await _play(folder, OURS)
    finally:
        shutil.rmtree(folder / folders.PRODUCT, ignore_errors=True)
    is_wanted = torchrun or (torchrun is None and not judge(folder).run.has_finished)
    if is_wanted and not (schedule.keeps_state or schedule.resizes):
        await _play(folder, TORCHRUN)
    return judge(folder)


async def run_all(
    schedules: Mapping[Path, Schedule], *, jobs: int, torchrun: bool | None, keeps_all: bool
) -> list[Verdict | None]:
    """Run schedules in their folders, and print each verdict as it comes. A run that the harness spoiled has None."""
    places = asyncio.Semaphore(jobs)

    async def run_and_tell(folder: Path, schedule: Schedule) -> Verdict | None:
        async with places:
            began_s = time.monotonic()
            try:
                verdict = await run(schedule, folder, torchrun=torchrun)
            except Invalid as error:
                print(f"seed {schedule.seed}: could not run: {error}", flush=True)
                return None
        print(f"seed {schedule.seed}, {time.monotonic() - began_s:.0f} s: {verdict}", flush=True)
        if verdict.violations or keeps_all:
            print(f"  see {folder / OURS / folders.TIMELINE}", flush=True)
        else:
            shutil.rmtree(folder)
        return verdict

    # The longest go first, so that none runs alone at the end.
    order = sorted(schedules, key=lambda folder: -_rough_length_s(schedules[folder]))
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run_and_tell(folder, schedules[folder])) for folder in order]
    return [task.result() for task in tasks]


def summary(verdicts: Sequence[Verdict | None]) -> str:
    """Count the verdicts, and what happened in their runs."""
    runs = [verdict.run for verdict in verdicts if verdict]
    tallies: dict[str, Sequence[str]] = {
        "schedules": [verdict.word.lower() if verdict else "not run" for verdict in verdicts],
        "modes": [run.schedule.resizes or run.schedule.mode for run in runs],
        "faults": [run.schedule.faults[s.fault].kind for run in runs for s in only(Struck, run.history)],
        "aimed kills": [fault.aim for run in runs for fault in run.schedule.faults if fault.aim],
        "processes": ["started" if isinstance(first, Started) else "warm" for run in runs if run.schedule.rehearses for first in starts(run.history)],
        "finished": [OURS for run in runs if run.has_finished]
        + [TORCHRUN for run in runs if finishers(run.torchrun or ())],
        "played": [TORCHRUN for run in runs if run.torchrun is not None],
        "excused": [excuse for run in runs for excuse in checkers.excuses(run)],
        "violations": [found.checker for verdict in verdicts if verdict for found in verdict.violations],
    }  # fmt: skip
    return tallied(tallies)


def _rough_length_s(schedule: Schedule) -> int:
    waits_s = sum(fault.lasts_s + fault.dns_s for fault in schedule.faults)
    is_played_twice = schedule.max_restarts in (0, 1)
    return waits_s + 60 * is_played_twice


async def _play(folder: Path, program: str) -> None:
    """Play in a network namespace that has no link to the machine's, so that plays do not compete for addresses."""
    log = folder / f"harness-{program}.log"
    with log.open("wb") as file:
        process = await asyncio.create_subprocess_exec(
            *("unshare", "--net", sys.executable, "-m", "chaos.launcher.play"),
            *(Path.cwd() / folder, program),
            cwd=ROOT,
            stdin=asyncio.subprocess.PIPE,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    assert process.stdin is not None
    try:
        await process.wait()
    finally:
        process.stdin.close()
        await process.wait()
    if process.returncode:
        last_line = log.read_text().strip(" +-\n").rpartition("\n")[2].strip(" |")
        raise Invalid(f"{last_line}; see {log}")
