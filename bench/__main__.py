"""``python -m bench NAME [--quick] [--json FILE]``: run one benchmark, or list them all if no name is given.

The exit code is 0 if everything was measured (even if targets were missed), 1 if a part failed, 2 for wrong usage, and
3 if ``compare`` found a regression.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

from rich.console import Console

from bench.parts import Say
from bench.processes import Broken
from bench.table import Report, environment, show, write_json

BENCHMARKS = {
    "real": "a pretrained 135 M model: a kill, a lost host, a move, memory and goodput, beside torchrun, ft_launcher and torchft; a step, beside SFTTrainer and Trainer; a slow link, beside DDP and FSDP2",
    "gpus": "hollow GPUs: the processes, setups and waiting after a failed link, a kill, a lost host and a hang, beside torchrun; what that would cost three users",
    "spine": "start, submit, steps per second and acknowledged writes, beside plain torchrun",
    "heartbeats": "1,000 workers on 125 agents that report to one leader: cost of a report, and the rate held",
    "barrier": "100 and 1,000 workers that meet in the control plane, beside bare asyncio",
    "consensus": "writes per second and their latency on three nodes with fsync, beside etcd",
    "failover": "SIGKILL of the leader to the next acknowledged write, and that none is lost, beside etcd",
    "distance": "voters 50 to 150 ms apart: a write in round trips, and the loss of the leader to the next write",
    "recovery": "from a killed worker, node or leader to the next step, and what being able to costs, beside torchrun and torchft",
    "strategies": "memory, bytes, CPU time and recovery of sharded jobs, beside FSDP2, ZeRO, DDP and torchft; bf16 on a slow link",
    "memory": "what a worker of each strategy needs, with checkpoints and after recoveries, beside the manual's formula and FSDP2",
    "scripts": "an unmodified script: from a killed rank and from submit to the next step, beside torchrun; sending code",
    "frameworks": "an unmodified Trainer script with --in-place: from a killed rank to the next step, beside torchrun; a step without failures",
    "steps": "a script's own loop, over epochs and batches and with a 135 M model under FSDP2: a step without failures, memory, a kill and a signal with --state-dir",
    "resize": "a marked loop with FSDP2 or DDP that loses one of three hosts and takes it back, beside a spare and a killed rank at the same size",
    "launchers": "distroml-run with every default on 4 to 64 hosts: the start, idle cost, a killed rank and a lost host, beside torchrun; the parts are sizes",
    "calm": "steps under 20 ms on busy cores, unmarked and marked, with every default: a step, our own processes, deepcopy and small files, beside torchrun",
    "health": "checks for corruption and slow ranks: their cost, how soon they name a faulty node, and false alarms",
    "checkpoint": "saving, the stall for it, and restoring, beside dd, memcpy, DCP, torch.save and safetensors",
    "data": "registered datasets: samples per processor second, first batch, bytes from the bucket, beside litdata, Hugging Face and others",
    "http": "GET requests per processor second, without and with tokens, beside a bare aiohttp route",
    "dashboard": "each view in Chromium with 20,000 jobs, 500 nodes, 1,000 metrics and a million log lines, beside a page without data",
    "scale": "how costs grow with steps, jobs and ranks, beside an earlier version",
    "hosts": "up to 1,000 simulated hosts and 64 real nodes: the leader at rest, a job of 1,024 ranks, history, restarts",
    "placement": "CPU time of placing 10,000 slots: packed, spread, after the loss of a rack, and backfill",
    "elections": "leader changes that nobody needed while a job trains on all slots",
    "compare": "COMMIT: the headline figures of this checkout beside those of a commit; names what got worse",
}
"""A one-line description of each benchmark, by name."""


OPTIONS = ("load", "minutes", "peers", "rounds")
"""The benchmark-specific options. Each module lists the ones that it accepts in its own ``OPTIONS``."""
MAX_MINUTES = 24 * 60
MAX_ROUNDS = 1000
RESULTS = Path("bench-results")
PIPE_WIDTH = 140
"""The line width when the output is not a terminal."""
T = TypeVar("T")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    arguments = _parser().parse_intermixed_args(argv)
    if arguments.name is None:
        print(listing())
        return 0
    if arguments.name not in BENCHMARKS:
        print(f"There is no benchmark '{arguments.name}'.\n{listing()}", file=sys.stderr)
        return 2
    module = _module(arguments.name)
    options = {name: value for name in OPTIONS if (value := getattr(arguments, name)) is not None}
    if unknown := sorted(options.keys() - getattr(module, "OPTIONS", frozenset())):
        print(f"{arguments.name} has no option --{', --'.join(unknown)}.", file=sys.stderr)
        return 2
    parts = module.PARTS
    only = tuple(filter(None, arguments.only.split(",")))
    if unknown := [name for name in only if name not in parts]:
        print(f"{arguments.name} has the parts {', '.join(parts)}; not {', '.join(unknown)}.", file=sys.stderr)  # fmt: skip
        return 2
    if arguments.commit is not None and arguments.name != "compare":
        print(f"{arguments.name} takes no '{arguments.commit}'; parts are named with --only.", file=sys.stderr)  # fmt: skip
        return 2
    file = arguments.json or result_file(arguments.name, arguments.quick)
    if file.is_dir():
        print(f"{file} is a directory; give --json the name of a file.", file=sys.stderr)
        return 2
    console = Console(width=None if sys.stdout.isatty() else PIPE_WIDTH)
    try:
        if arguments.name == "compare":
            return _compare(arguments, only, file, console)
        report = _run(partial(_measure, arguments.name, arguments.quick, only, options))
    except (KeyboardInterrupt, asyncio.CancelledError):
        print("interrupted; everything that was started has been ended", file=sys.stderr)
        return 130
    write_json(report, file)
    show(report, console)
    print(f"written to {file}")
    return 1 if report.failures else 0


def _compare(
    arguments: argparse.Namespace, only: tuple[str, ...], file: Path, console: Console
) -> int:
    from bench.compare import command, report, sides, verdict

    try:
        if not arguments.commit:
            raise sides.Unusable("Name the commit to compare with: python -m bench compare main")
        if (arguments.rounds or verdict.MIN_ROUNDS) < verdict.MIN_ROUNDS:
            raise sides.Unusable(f"A verdict needs --rounds {verdict.MIN_ROUNDS} or more.")
        commits = sides.commits(arguments.commit)
        comparison = _run(
            partial(command.run, commits, arguments.quick, only=only, rounds=arguments.rounds)
        )
    except (sides.Unusable, Broken) as error:
        print(error, file=sys.stderr)
        return report.FAILED if isinstance(error, Broken) else 2
    try:
        write_json(comparison, file)
        print(f"written to {file}")
    finally:
        report.show(comparison, console)
    return report.exit_code(comparison)


def result_file(name: str, quick: bool) -> Path:
    """Return the default path of a benchmark's results. Each run overwrites the previous one."""
    return RESULTS / f"{name}{'-quick' if quick else ''}.json"


def listing() -> str:
    """Return the usage line and the list of benchmarks."""
    lines = [f"  {name:10} {line}" for name, line in BENCHMARKS.items()]
    return "\n".join(
        ["python -m bench NAME [--quick] [--only PART,...] [--rounds N] [--json FILE]", *lines]
    )


def _module(name: str) -> ModuleType:
    # A file http.py would hide the standard library's from the scripts that are run from this folder.
    elsewhere = {
        "calm": "calm.parts",
        "compare": "compare.command",
        "dashboard": "dashboard.parts",
        "data": "data.parts",
        "frameworks": "frameworks.parts",
        "gpus": "gpus.parts",
        "health": "health.parts",
        "hosts": "hosts.parts",
        "http": "http_reads",
        "launchers": "hosts.launchers",
        "memory": "memory.parts",
        "real": "real.parts",
        "resize": "resize.parts",
        "steps": "steps.parts",
        "strategies": "strategies.parts",
    }
    return importlib.import_module(f"bench.{elsewhere.get(name, name)}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench", description="Measure beside a peer.")
    parser.add_argument("name", nargs="?", help="which benchmark; without it, they are listed")
    parser.add_argument("commit", nargs="?", help="compare: the commit that this checkout is held against")  # fmt: skip
    parser.add_argument("--quick", action="store_true", help="fewer and shorter runs")
    parser.add_argument("--only", default="", metavar="PART,...", help="some parts of it")
    parser.add_argument("--rounds", type=_rounds, metavar="N", help="how often the sides take turns; sizes stay")  # fmt: skip
    parser.add_argument("--load", action="store_true", default=None, help="failover: all cores are busy")  # fmt: skip
    parser.add_argument("--minutes", type=_minutes, metavar="N", help="elections: how long to watch")  # fmt: skip
    parser.add_argument("--peers", type=_python, metavar="PYTHON", help="data: the interpreter that has the peers (default: this one)")  # fmt: skip
    parser.add_argument("--json", type=Path, metavar="FILE", help=f"where the rows go (default: {RESULTS}/NAME.json)")  # fmt: skip
    return parser


def _minutes(text: str) -> float:
    minutes = float(text)
    if not 0 < minutes <= MAX_MINUTES:
        raise argparse.ArgumentTypeError(f"{text} is not above 0 and at most {MAX_MINUTES}")
    return minutes


def _rounds(text: str) -> int:
    if not text.isdecimal() or not 0 < int(text) <= MAX_ROUNDS:
        raise argparse.ArgumentTypeError(f"{text} is no whole number from 1 to {MAX_ROUNDS}")
    return int(text)


def _python(text: str) -> str:
    if (path := shutil.which(text)) is None:
        raise argparse.ArgumentTypeError(
            f"{text} is no program; name a Python, such as peers/bin/python"
        )
    return os.path.abspath(path)  # resolving symlinks would escape the virtual environment


def _run(work: Callable[[Path, Say], Awaitable[T]]) -> T:
    """Run ``work`` with a temporary directory. Like SIGINT, SIGTERM and SIGHUP cancel it so that it cleans up."""
    console, began = Console(stderr=True), time.monotonic()

    def say(text: str) -> None:
        console.print(f"{time.monotonic() - began:6.0f} s  {text}", style="dim", markup=False)

    async def cancellable(place: Path) -> T:
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        return await work(place, say)

    with tempfile.TemporaryDirectory(prefix="distroml-bench-") as scratch:
        os.environ["XDG_STATE_HOME"] = scratch  # or its runs would displace the user's records
        return asyncio.run(cancellable(Path(scratch)))


async def _measure(
    name: str,
    quick: bool,
    only: tuple[str, ...],
    options: Mapping[str, Any],
    directory: Path,
    say: Say,
) -> Report:
    began, started_at, facts = time.monotonic(), datetime.now(UTC), environment(directory)
    rows, failures = await _module(name).run(quick, directory, say, only, **options)
    with contextlib.suppress(OSError):
        facts["load_1min_after"] = round(os.getloadavg()[0], 2)
    return Report(
        bench=name,
        quick=quick,
        started_at=started_at.isoformat(timespec="seconds"),
        wall_s=round(time.monotonic() - began, 1),
        environment=facts,
        rows=rows,
        failures=failures,
    )


if __name__ == "__main__":
    sys.exit(main())
