"""Runs plans side by side, each under ``distroml-run`` and, where the verdict needs it, under torchrun."""

from __future__ import annotations

import shutil
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from chaos.files import checkers, play, site
from chaos.files.catalog import WRITERS
from chaos.files.launching import PACKAGES, PRODUCT
from chaos.files.plans import Plan
from chaos.files.records import Readied, Record, Struck
from chaos.launcher.schedule import OURS, TORCHRUN
from chaos.records import Judged, Violation
from chaos.run import Invalid
from chaos.tally import tallied
from chaos.under_test.edits import Edit, copy_edited

PLAN, HISTORY = "files.json", "history.jsonl"
PROGRAMS = Path(sys.executable).parent
LIBRARIES = ("accelerate", "h5py", "lmdb", "pyarrow")
SHOWN_VIOLATIONS = 6
_SEEN = {"warm rehearsals": "are warm", "ended rehearsals": "no standby process rehearses", "resumes from memory": "comes from memory"}  # fmt: skip
"""What the summary counts, by the terminal's words. No verdict depends on them."""
_V = TypeVar("_V", bound=Judged)


class Verdict(Struct, Judged, frozen=True):
    """A judged run."""

    plan: Plan
    violations: Sequence[Violation]
    seen: Sequence[str]
    """What has happened in it, for the summary."""

    def __str__(self) -> str:
        return described(self, self.plan)


def described(verdict: Judged, plan: object) -> str:
    """Return a verdict's word with its plan, and a line for each of its first violations."""
    lines = [f"VIOLATION {found.checker}: {found.what}" for found in verdict.violations]
    if (more := len(lines) - SHOWN_VIOLATIONS) > 0:
        lines[SHOWN_VIOLATIONS:] = [f"and {more} more"]
    return "\n  ".join([f"{verdict.word}, {plan}", *lines])


def made_for(plan: Struct, folder: Path, name: str) -> Path:
    """Create a run's folder with its plan in the file ``name``, and return its real path.

    Raises:
        FileExistsError: the folder holds another run.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / name).open("xb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(plan)) + b"\n")
    return folder.resolve()


def read_plan(folder: Path) -> Plan:
    return msgspec.json.decode((folder / PLAN).read_bytes(), type=Plan)


def judge(folder: Path) -> Verdict:
    """Judge the histories in a run's folder."""

    def history_of(launcher: str) -> list[Record]:
        return msgspec.json.Decoder(Record).decode_lines((folder / launcher / HISTORY).read_bytes())

    plan = read_plan(folder)
    run = checkers.Run(
        plan, history_of(OURS), history_of(TORCHRUN) if (folder / TORCHRUN).exists() else None
    )
    seen = [name for name, words in _SEEN.items() if words in run.terminal]
    seen += ["waits for standby processes" for _ in run.all(Readied)]
    seen += ["kills in a save" if s.kill.series else "signals" if s.kill.ends_run else "kills between steps" for s in run.all(Struck)]  # fmt: skip
    seen += ["recoveries that took files back" for r in checkers.recoveries(run) if checkers.visible(r.before.files).keys() - r.after.files.keys()]  # fmt: skip
    seen += ["tight disks"] * bool(plan.tight_mib) + ["plays under torchrun"] * bool(run.torchrun)  # fmt: skip
    return Verdict(plan, checkers.judge(run), seen)


def run(
    plan: Plan,
    folder: Path,
    *,
    programs: Path = PROGRAMS,
    torchrun: bool | None = None,
    edits: Sequence[Edit] = (),
    ending: threading.Event | None = None,
) -> Verdict:
    """Play a plan in a new folder, and judge it.

    Args:
        programs: the folder with ``distroml-run`` and torchrun.
        torchrun: whether torchrun plays a plan with failures too. By default, it does if we have broken a promise.
        edits: a mutant's changes to the product.
        ending: interrupts the run when it is set.

    Raises:
        Invalid: this machine lacks something that the run needs.
    """
    if missing := [name for name in LIBRARIES if not find_spec(name)]:
        raise Invalid(f"the scripts need {', '.join(missing)}; install the extra 'frameworks'")
    folder = made_for(plan, folder, PLAN)
    site.install_package(plan, folder / PACKAGES)
    if edits:
        copy_edited(folder / PRODUCT, edits)

    def play_under(launcher: str) -> None:
        history = play.Play(plan, programs / launcher, folder, ending or threading.Event()).run()
        (folder / launcher / HISTORY).write_bytes(msgspec.json.Encoder().encode_lines(history))

    try:
        play_under(OURS)
    finally:
        shutil.rmtree(folder / PRODUCT, ignore_errors=True)
    if not plan.kills or torchrun or (torchrun is None and judge(folder).is_broken):
        play_under(TORCHRUN)
    return judge(folder)


def run_all(
    plans: Mapping[Path, Plan], *, jobs: int, programs: Path, torchrun: bool | None, keeps_all: bool
) -> list[Verdict | None]:
    """Run plans in their folders, and print each verdict as it comes. A run that the harness spoiled has None."""

    def run_in(folder: Path, ending: threading.Event) -> Verdict:
        return run(plans[folder], folder, programs=programs, torchrun=torchrun, ending=ending)

    seeds = {folder: plan.seed for folder, plan in plans.items()}
    return side_by_side(seeds, run_in, jobs=jobs, keeps_all=keeps_all)


def side_by_side(
    seeds: Mapping[Path, int],
    run_in: Callable[[Path, threading.Event], _V],
    *,
    jobs: int,
    keeps_all: bool,
) -> list[_V | None]:
    """Call ``run_in`` with each seed's folder and an event that interrupts it, and print each verdict as it comes."""
    ending = threading.Event()

    def run_and_tell(folder: Path) -> _V | None:
        began_s = time.monotonic()
        try:
            verdict = run_in(folder, ending)
        except (Invalid, OSError) as error:
            print(f"seed {seeds[folder]}: could not run: {error}\n", end="", flush=True)
            return None
        text = f"seed {seeds[folder]}, {time.monotonic() - began_s:.0f} s: {verdict}\n"
        if verdict.violations or keeps_all:
            text += f"  see {folder}\n"
        else:
            shutil.rmtree(folder)
        print(text, end="", flush=True)
        return verdict

    with ThreadPoolExecutor(jobs) as pool:
        try:
            return list(pool.map(run_and_tell, seeds))
        finally:
            ending.set()


def summary(outcomes: Sequence[Verdict | None]) -> str:
    """Count the verdicts, and what happened in their runs."""
    verdicts = list(filter(None, outcomes))
    plans = [verdict.plan for verdict in verdicts]
    writers = [output.writer for plan in plans for output in plan.outputs]
    writers += [series.writer for plan in plans for series in plan.series]
    tallies: dict[str, Sequence[str]] = {
        "seeds": [verdict.word.lower() if verdict else "not run" for verdict in outcomes],
        "loops": [plan.loop for plan in plans],
        "writers": [WRITERS[name].library for name in writers],
        "seen": [what for verdict in verdicts for what in verdict.seen],
        "seeds with violations": [name for verdict in verdicts for name in {found.checker for found in verdict.violations}],
    }  # fmt: skip
    return tallied(tallies)
