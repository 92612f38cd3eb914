"""The ``python -m chaos`` command line, which injects faults into a real cluster and checks its guarantees.

The exit status is 0 if all guarantees held, 1 if one was violated or a mutant survived, and 2 if the run could not be
carried out or was inconclusive.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import random
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from chaos import leftovers, machine, mutants, run, schedule
from chaos.changes import mutants as changes_mutants
from chaos.changes import plans as changes_plans
from chaos.changes import runs as changes_runs
from chaos.cluster import CannotStart
from chaos.files import mutants as files_mutants
from chaos.files import plans as files_plans
from chaos.files import runs as files_runs
from chaos.kinds import BY_NAME, Family, Kind, Need, UnknownFault, chosen, possible
from chaos.launcher import folders as launcher_folders
from chaos.launcher import mutants as launcher_mutants
from chaos.launcher import runs as launcher_runs
from chaos.launcher import schedule as launcher_schedule
from chaos.network import NetworkUnusable
from chaos.objects import NoObjects, missing_for_objects
from chaos.pools.admin import Refused
from chaos.records import JobEnded, Judged, Violation, read_history
from chaos.specs import DATASET, SCRIPTS, TRAINED, WATCHED, WITH_TORCH
from chaos.tally import Tally

HELD, BROKEN, NOTHING = 0, 1, 2
RUNS = Path("chaos-runs")
SHORTEST_S, LONGEST_S = 5.0, 24 * 3600.0
SOAK_RUN_S = 90.0
MAX_HOURS = 24 * 14
SHOWN_VIOLATIONS = 20
FRESH = "fresh"
LAUNCHER_JOBS, FILES_JOBS, CHANGES_JOBS, MAX_SCHEDULES = 4, 3, 1, 10_000
_UNUSABLE = (
    CannotStart,
    NetworkUnusable,
    NoObjects,
    Refused,
    UnknownFault,
    run.Invalid,
    FileExistsError,
    FileNotFoundError,
    msgspec.DecodeError,
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    args = _parser().parse_args(argv)
    logging.basicConfig(level=logging.WARNING, format="%(levelname)s %(name)s: %(message)s")
    try:
        return int(args.do(args))
    except _UNUSABLE as error:
        print(f"could not run: {error}", file=sys.stderr)
        return NOTHING
    except ExceptionGroup as group:
        if (unexpected := group.split(_UNUSABLE)[1]) is not None:
            raise unexpected from None
        print(f"could not run: {_first(group)}", file=sys.stderr)
        return NOTHING
    except (KeyboardInterrupt, asyncio.CancelledError):
        print("interrupted; everything that was started has been removed", file=sys.stderr)
        return NOTHING


def _first(error: BaseException) -> BaseException:
    """Return the first leaf exception of nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m chaos",
        description="Breaks a real cluster of real processes on purpose, and judges what came of it.",
        epilog="Exit status: 0 everything held, 1 a promise was broken or a mutant survived, 2 nothing can be said.",
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    single_run = commands.add_parser(
        "run", help="one run: faults drawn from a seed, then the judgement"
    )
    _common(
        single_run,
        scripts=",".join(name for name in SCRIPTS if name not in WITH_TORCH),
        dataset=False,
    )
    single_run.add_argument("--seed", type=_seeds, default=FRESH, help=f"of schedule and clients; several, such as 7,{FRESH}, are played in turn and share the undisturbed jobs (default: a fresh one, printed)")  # fmt: skip
    single_run.add_argument("--duration", type=_duration, default=120.0, metavar="S", help="of the faults, s (default: 120)")  # fmt: skip
    single_run.set_defaults(do=_run)

    launcher = commands.add_parser("launcher", help="distroml-run on hosts in namespaces, held against torchrun")  # fmt: skip
    launcher.add_argument("--seed", type=_seeds, default=FRESH, help=f"of launch line and faults, or several, such as 7,{FRESH} (default: a fresh one, printed)")  # fmt: skip
    launcher.add_argument("--count", type=_count, default=1, metavar="N", help="schedules from each seed on (default: 1)")  # fmt: skip
    launcher.add_argument("--jobs", type=_jobs, default=LAUNCHER_JOBS, metavar="N", help=f"schedules side by side (default: {LAUNCHER_JOBS})")  # fmt: skip
    launcher.add_argument("--torchrun", action=argparse.BooleanOptionalAction, help="play each schedule under torchrun too (default: those that we do not finish)")  # fmt: skip
    family = launcher.add_mutually_exclusive_group()
    family.add_argument("--endings", action="store_true", help="end whole runs with --state-dir, and start them again")  # fmt: skip
    family.add_argument("--resizes", action="store_true", help="shrink and grow runs with their state, and kill ranks during the move")  # fmt: skip
    launcher.add_argument("--list", action="store_true", help="only print the schedules")
    _keep(launcher)
    launcher.set_defaults(do=_launcher)

    files = commands.add_parser("files", help="scripts that write files in many ways, with standby processes and kills")  # fmt: skip
    files.add_argument("--seed", type=_seeds, default=FRESH, help=f"of script and kills, or several, such as 7,{FRESH} (default: a fresh one, printed)")  # fmt: skip
    files.add_argument("--count", type=_count, default=1, metavar="N", help="scripts from each seed on (default: 1)")  # fmt: skip
    files.add_argument("--jobs", type=_jobs, default=FILES_JOBS, metavar="N", help=f"scripts side by side (default: {FILES_JOBS})")  # fmt: skip
    files.add_argument("--programs", type=Path, default=files_runs.PROGRAMS, metavar="DIR", help="folder with distroml-run and torchrun, as of another release (default: this Python's)")  # fmt: skip
    files.add_argument("--torchrun", action=argparse.BooleanOptionalAction, help="play the failures under torchrun too, to show that a plain restart does no harm (default: those that break a promise)")  # fmt: skip
    files.add_argument("--list", action="store_true", help="only print the plans")
    _keep(files)
    files.set_defaults(do=_files)

    changes = commands.add_parser("changes", help="runs with --state-dir that end, and continue after the user has changed things")  # fmt: skip
    changes.add_argument("--seed", type=_seeds, default=FRESH, help=f"of script, endings and changes, or several, such as 7,{FRESH} (default: a fresh one, printed)")  # fmt: skip
    changes.add_argument("--count", type=_count, default=1, metavar="N", help="chains from each seed on (default: 1)")  # fmt: skip
    changes.add_argument("--jobs", type=_jobs, default=CHANGES_JOBS, metavar="N", help=f"chains side by side (default: {CHANGES_JOBS})")  # fmt: skip
    changes.add_argument("--list", action="store_true", help="only print the plans")
    _keep(changes)
    changes.set_defaults(do=_changes)

    listing = commands.add_parser("list-faults", help="all kinds of faults, and what they need")
    listing.set_defaults(do=_list_faults)

    replay = commands.add_parser("replay", help="the same schedule and seed again")
    replay.add_argument("folder", type=Path, metavar="RUN", help="folder of the run that was kept")
    _keep(replay)
    replay.set_defaults(do=_replay)

    verdict = commands.add_parser("judge", help="judge a history on disk again, without a cluster")
    verdict.add_argument("folder", type=Path, metavar="RUN", help="folder of the run")
    verdict.set_defaults(do=_judge)

    soak = commands.add_parser("soak", help="many seeds, and a tally over all")
    _common(soak, scripts="all", dataset=not missing_for_objects())
    soak.add_argument("--hours", type=_hours, default=2.0, metavar="H", help="(default: 2)")
    soak.add_argument("--seed", type=int, help="of the first run (default: a fresh one, printed)")
    soak.add_argument("--duration", type=_duration, default=SOAK_RUN_S, metavar="S", help=f"of each run's faults, s (default: {SOAK_RUN_S:g})")  # fmt: skip
    soak.set_defaults(do=_soak)

    mutation = commands.add_parser("mutants", help="known faults brought back: each must be caught")
    mutation.add_argument("names", nargs="*", metavar="NAME", help="mutants (default: all)")
    mutation.add_argument("--list", action="store_true", help="only say what there is")
    mutation.add_argument("--short", action="store_true", help="only the set of `make test-chaos`")
    _keep(mutation)
    mutation.set_defaults(do=_mutants)
    return parser


def _common(parser: argparse.ArgumentParser, *, scripts: str, dataset: bool) -> None:
    parser.add_argument("--faults", default="all", metavar="WHICH", help="families and kinds, comma-separated; all leaves out health and pool (default: all)")  # fmt: skip
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3, help="voters (default: 3)")
    parser.add_argument("--jobs", type=_jobs, default=2, metavar="N", help="training jobs at a time (default: 2)")  # fmt: skip
    parser.add_argument("--scripts", type=_scripts, default=scripts, metavar="WHICH", help=f"script jobs that take turns beside them: all, none, or some of {','.join(SCRIPTS)} (default: {scripts})")  # fmt: skip
    parser.add_argument("--dataset", action=argparse.BooleanOptionalAction, default=dataset, help=f"one of the training jobs reads a registered dataset from the object store (default: {'yes' if dataset else 'no'})")  # fmt: skip
    parser.add_argument("--no-namespaces", action="store_true", help="loopback addresses, without faults of the network")  # fmt: skip
    _keep(parser)


def _keep(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keep", type=Path, metavar="DIR", help=f"keep the folder of a run here, whatever comes of it (default: {RUNS}/, if something was broken)")  # fmt: skip


# --- commands ---------------------------------------------------------------------------------------------------


def _run(args: argparse.Namespace) -> int:
    kinds = asyncio.run(_usable(args))
    references: list[JobEnded] = []
    for seed in args.seed:
        name = f"seed-{seed}"
        keep = args.keep / name if args.keep and len(args.seed) > 1 else args.keep
        if (status := _play(_plan(args, seed, kinds), keep, name, references)) != HELD:
            return status
    return HELD


def _launcher(args: argparse.Namespace) -> int:
    seeds = [first + offset for first in args.seed for offset in range(args.count)]
    name, draw = "launcher", launcher_schedule.draw
    if args.endings:
        name, draw = "endings", launcher_schedule.draw_endings
    elif args.resizes:
        name, draw = "resizes", launcher_schedule.draw_resizes
    schedules = {_folder(args.keep, f"{name}-{n}"): draw(n) for n in seeds}
    if args.list:
        print(*schedules.values(), sep="\n")
        return HELD
    return _play_launchers(schedules, args.keep, args.jobs, args.torchrun)


def _files(args: argparse.Namespace) -> int:
    plans = [files_plans.draw(first + offset) for first in args.seed for offset in range(args.count)]  # fmt: skip
    if args.list:
        print(*(f"seed {plan.seed}: {plan}" for plan in plans), sep="\n")
        return HELD
    if not machine.can_mount():
        print("left out: tight disks, and failures with files outside of the working directory, since only root can mount file systems", file=sys.stderr)  # fmt: skip
        plans = [plan.without_mounts() for plan in plans]
    folders = {_folder(args.keep, f"files-{plan.seed}"): plan for plan in plans}
    return _play_files(folders, args.keep, args.jobs, args.programs.absolute(), args.torchrun)


def _changes(args: argparse.Namespace) -> int:
    plans = [changes_plans.draw(first + offset) for first in args.seed for offset in range(args.count)]  # fmt: skip
    if args.list:
        print(*(f"seed {plan.seed}: {plan}" for plan in plans), sep="\n")
        return HELD
    folders = {_folder(args.keep, f"changes-{plan.seed}"): plan for plan in plans}
    return _play_changes(folders, args.keep, args.jobs)


def _replay(args: argparse.Namespace) -> int:
    if (args.folder / changes_runs.PLAN).exists():
        chain = changes_runs.read_plan(args.folder)
        folder = args.keep or _folder(None, f"changes-{chain.seed}-again")
        return _play_changes({folder: chain}, args.keep)
    if (args.folder / files_runs.PLAN).exists():
        script = files_runs.read_plan(args.folder)
        folder = args.keep or _folder(None, f"files-{script.seed}-again")
        return _play_files({folder: script}, args.keep)
    if (args.folder / launcher_folders.SCHEDULE).exists():
        again = launcher_folders.read_schedule(args.folder)
        folder = args.keep or _folder(None, f"launcher-{again.seed}-again")
        return _play_launchers({folder: again}, args.keep)
    plan = run.read_plan(args.folder)
    return _play(plan, args.keep, f"seed-{plan.schedule.seed}-again", [])


def _plan(args: argparse.Namespace, seed: int, kinds: Sequence[Kind]) -> run.Plan:
    return run.Plan(
        schedule=schedule.draw(seed, args.duration, args.nodes, kinds),
        kinds=tuple(kind.name for kind in kinds),
        jobs=args.jobs,
        specs=(*_trained(kinds), DATASET) if args.dataset else _trained(kinds),
        scripts=args.scripts,
        namespaces=not args.no_namespaces,
    )


def _trained(kinds: Sequence[Kind]) -> tuple[str, ...]:
    """Return the names of the training specs to run for these fault kinds.

    Silent faults need jobs with health checks. Those replace the default jobs, unless store faults need the defaults.
    """
    families = {kind.family for kind in kinds}
    if Family.HEALTH not in families:
        return tuple(TRAINED)
    return (*WATCHED, *TRAINED) if Family.STORE in families else tuple(WATCHED)


def _judge(args: argparse.Namespace) -> int:
    if (args.folder / changes_runs.PLAN).exists():
        print(of_chain := changes_runs.judge(args.folder))
        return _status_of([of_chain])
    if (args.folder / files_runs.PLAN).exists():
        print(of_files := files_runs.judge(args.folder))
        return _status_of([of_files])
    if (args.folder / launcher_folders.SCHEDULE).exists():
        print(verdict := launcher_runs.judge(args.folder))
        return _status_of([verdict])
    violations = run.judge_again(args.folder)
    _tell(violations, args.folder)
    if run.serious(violations):
        return BROKEN
    return NOTHING if violations else HELD


def _list_faults(args: argparse.Namespace) -> int:
    host = asyncio.run(machine.look())
    for kind in BY_NAME.values():
        needs = ", ".join(need for need in kind.needs)
        lacking = "" if possible([kind], host.has) else "  (not on this machine)"
        print(f"{kind.name:18} {kind.family:8} {kind.does}{f'; needs {needs}' if needs else ''}{lacking}")  # fmt: skip
    for need, why in host.lacks.items():
        print(f"\nno {need}: {why}")
    return HELD


def _soak(args: argparse.Namespace) -> int:
    kinds = asyncio.run(_usable(args))
    seed = _fresh_seed() if args.seed is None else args.seed
    ends_s, tally = time.monotonic() + args.hours * 3600, Tally()
    references: tuple[JobEnded, ...] = ()
    print(f"from seed {seed} on", flush=True)
    while time.monotonic() < ends_s:
        folder, began_s = _folder(args.keep, f"seed-{seed}"), time.monotonic()
        try:
            result = asyncio.run(run.run(_plan(args, seed, kinds), folder, references))
        except run.Invalid as error:
            tally.invalid += 1
            print(f"seed {seed}: invalid: {error}; see {folder}", flush=True)
        else:
            references = references or run.references_in(folder)
            tally.add(seed, read_history(folder), result.violations)
            took_s = time.monotonic() - began_s
            print(f"seed {seed}: {len(result.inflicted)} faults, {len(result.violations)} violations, {took_s:.0f} s", flush=True)  # fmt: skip
            _tell(result.violations, folder)
            if not result.violations and args.keep is None:
                shutil.rmtree(folder)
        seed += 1
    print(tally)
    if tally.violations:
        return BROKEN
    return HELD if tally.runs else NOTHING


def _mutants(args: argparse.Namespace) -> int:
    known: list[
        mutants.Mutant | launcher_mutants.Mutant | files_mutants.Mutant | changes_mutants.Mutant
    ] = [
        *mutants.MUTANTS,
        *launcher_mutants.MUTANTS,
        *files_mutants.MUTANTS,
        *changes_mutants.MUTANTS,
    ]
    if unknown := sorted(set(args.names) - {mutant.name for mutant in known}):
        raise run.Invalid(f"there is no mutant {', '.join(unknown)}; see 'mutants --list'")
    wanted = [
        mutant
        for mutant in known
        if (not args.names or mutant.name in args.names) and (mutant.short or not args.short)
    ]
    if args.list:
        for mutant in wanted:
            print(f"{mutant.name:24} {mutant.breaks}")
        return HELD
    survivors = 0
    for mutant in wanted:
        folder = _folder(args.keep, f"mutant-{mutant.name}")
        if isinstance(mutant, mutants.Mutant):
            verdict = asyncio.run(mutants.play(mutant, folder))
        elif isinstance(mutant, files_mutants.Mutant):
            verdict = files_mutants.play(mutant, folder)
        elif isinstance(mutant, changes_mutants.Mutant):
            verdict = changes_mutants.play(mutant, folder)
        else:
            verdict = asyncio.run(launcher_mutants.play(mutant, folder))
        survivors += not verdict.caught
        word = "caught  " if verdict.caught else "SURVIVED"
        print(f"{word} {mutant.name:24} {verdict.took_s:5.0f} s  {verdict.why}", flush=True)
        if args.keep is None and verdict.caught:
            shutil.rmtree(folder)
    print(f"{len(wanted) - survivors} of {len(wanted)} caught")
    return BROKEN if survivors else HELD


# --- what they share --------------------------------------------------------------------------------------------


async def _usable(args: argparse.Namespace) -> tuple[Kind, ...]:
    """Return the requested fault kinds that this machine supports, and print which are skipped.

    Raises:
        run.Invalid: an unsupported kind was requested by name, or no kind remains.
    """
    kinds = chosen(args.faults)
    host = await machine.look(namespaces=not args.no_namespaces, scripts=bool(args.scripts))
    usable = possible(kinds, host.has)
    named = {word.strip() for word in args.faults.split(",")}
    left_out = [kind for kind in kinds if kind not in usable]
    for kind in left_out:
        why = "; ".join(host.lacks[need] for need in kind.needs if need in host.lacks)
        if kind.name in named:
            raise run.Invalid(f"{kind.name} cannot be inflicted here: {why}")
        print(f"left out: {kind.name}: {why}", file=sys.stderr)
    if Need.OBJECTS in host.lacks:
        print(f"no job keeps its checkpoints in s3://: {host.lacks[Need.OBJECTS]}", file=sys.stderr)
    if not usable:
        raise run.Invalid("none of these faults can be inflicted here")
    return usable


def _play(plan: run.Plan, keep: Path | None, name: str, references: list[JobEnded]) -> int:
    """Run a plan, print its results and return the exit status.

    The run reuses the undisturbed results in ``references``, and then replaces the list's contents with its own.
    """
    print(plan.schedule, flush=True)
    folder = keep or _folder(None, name)
    try:
        result = asyncio.run(run.run(plan, folder, references))
    except BaseException:
        print(f"what there is of the run is in {folder}", file=sys.stderr)
        raise
    references[:] = run.references_in(folder)
    tally = Tally()
    tally.add(plan.schedule.seed, read_history(folder), result.violations)
    for missed in result.missed:
        print(f"missed: {missed.planned.kind}: {missed.why}")
    print(tally)
    _tell(result.violations, folder)
    if keep is None and not result.violations:
        shutil.rmtree(folder)
    else:
        print(f"kept in {folder}: report.html, report.json, plan.json, history.jsonl, nodes/")
    return BROKEN if result.violations else HELD


def _play_launchers(
    schedules: Mapping[Path, launcher_schedule.Schedule],
    keep: Path | None,
    jobs: int = 1,
    torchrun: bool | None = None,
) -> int:
    """Run schedules of ``distroml-run`` in their folders, print the results and return the exit status."""
    print(*schedules.values(), sep="\n", flush=True)
    verdicts = asyncio.run(
        launcher_runs.run_all(schedules, jobs=jobs, torchrun=torchrun, keeps_all=keep is not None)
    )
    print(launcher_runs.summary(verdicts))
    return _status_of(verdicts)


def _play_files(
    plans: Mapping[Path, files_plans.Plan],
    keep: Path | None,
    jobs: int = 1,
    programs: Path = files_runs.PROGRAMS,
    torchrun: bool | None = None,
) -> int:
    """Run the scripts of plans in their folders, print the results and return the exit status."""
    asyncio.run(leftovers.remove_of_dead_harnesses())
    verdicts = files_runs.run_all(
        plans, jobs=jobs, programs=programs, torchrun=torchrun, keeps_all=keep is not None
    )
    print(files_runs.summary(verdicts))
    return _status_of(verdicts)


def _play_changes(
    plans: Mapping[Path, changes_plans.Plan], keep: Path | None, jobs: int = 1
) -> int:
    """Play the chains of plans in their folders, print the results and return the exit status."""
    asyncio.run(leftovers.remove_of_dead_harnesses())
    verdicts = changes_runs.run_all(plans, jobs=jobs, keeps_all=keep is not None)
    print(changes_runs.summary(verdicts))
    return _status_of(verdicts)


def _status_of(verdicts: Sequence[Judged | None]) -> int:
    if any(verdict and verdict.is_broken for verdict in verdicts):
        return BROKEN
    return HELD if all(verdict and not verdict.violations for verdict in verdicts) else NOTHING


def _tell(violations: Sequence[Violation], folder: Path) -> None:
    for violation in violations[:SHOWN_VIOLATIONS]:
        print(f"VIOLATION {violation.checker}: {violation.what}")
    if violations:
        more = len(violations) - SHOWN_VIOLATIONS
        print(f"{f'and {more} more; ' if more > 0 else ''}all of it is in {folder}", flush=True)


def _folder(keep: Path | None, name: str) -> Path:
    return (keep or RUNS) / f"{name}-{int(time.time())}"


def _fresh_seed() -> int:
    return random.SystemRandom().randrange(10**6)


def _seeds(text: str) -> list[int]:
    try:
        return [_fresh_seed() if word == FRESH else int(word) for word in text.split(",")]
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} must be whole numbers or '{FRESH}', separated by commas"
        ) from None


def _between(text: str, low: float, high: float, unit: str) -> float:
    with contextlib.suppress(ValueError):
        if low <= float(text) <= high:
            return float(text)
    raise argparse.ArgumentTypeError(
        f"{text!r} must be a number of {unit} from {low:g} to {high:g}"
    )


def _duration(text: str) -> float:
    return _between(text, SHORTEST_S, LONGEST_S, "seconds")


def _hours(text: str) -> float:
    return _between(text, 0.01, MAX_HOURS, "hours")


def _jobs(text: str) -> int:
    return round(_between(text, 1, 16, "jobs"))


def _count(text: str) -> int:
    return round(_between(text, 1, MAX_SCHEDULES, "schedules"))


def _scripts(text: str) -> tuple[str, ...]:
    names = {word.strip() for word in text.split(",")}
    if names not in ({"all"}, {"none"}) and not names <= SCRIPTS.keys():
        raise argparse.ArgumentTypeError(
            f"{text!r} must be all, none, or some of {','.join(SCRIPTS)}"
        )
    return tuple(name for name in SCRIPTS if names & {name, "all"})


if __name__ == "__main__":
    sys.exit(main())
