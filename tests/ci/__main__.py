"""Runs the required tests, and then those that matter most until the time is up. ``make ci`` calls this.

The step ``gather`` lists the tests with their reasons to run, and ``run`` then runs them and hands unknown options to
pytest. ``record`` only adds this machine's results to the committed record.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import msgspec

from tests.ci.candidates import gather
from tests.ci.listing import list_tests
from tests.ci.planning import Candidate, plan
from tests.ci.required import required_among
from tests.ci.running import CLOSING_S, Runner
from tests.ci.summary import summarize
from tests.compat.releases import LAST
from tests.suite import budget, record

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build/ci"
CANDIDATES = FOLDER / "candidates.json"


def main() -> int:
    arguments, for_pytest = _parser().parse_known_args()
    if arguments.step == "run":
        return _run(arguments.started_at + arguments.minutes * 60, arguments.jobs, for_pytest)
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)
    try:
        tiers = list_tests(ROOT, FOLDER / "tests.json")
        required = required_among(tiers)
    except (subprocess.CalledProcessError, LookupError) as error:
        print(error, file=sys.stderr)
        return 1
    entries = record.read(record.COMMITTED, record.machine_file())
    if arguments.step == "record":
        record.write(record.COMMITTED, (entries[test] for test in tiers if test in entries))
        print(f"Wrote {record.COMMITTED.relative_to(ROOT)}. Commit it.")
    else:
        candidates = gather(ROOT, tiers, entries, required, LAST.commit)
        CANDIDATES.write_bytes(msgspec.json.encode(candidates))
    return 0


def _run(end_at: float, jobs: int, for_pytest: list[str]) -> int:
    """Run the gathered tests that fit before a Unix time, and return the exit code."""
    left_s = end_at - time.time()
    end_s = time.monotonic() + left_s
    # Both end the tests in order. A handler also keeps children from inheriting an ignored SIGINT.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    candidates = msgspec.json.decode(CANDIDATES.read_bytes(), type=list[Candidate])
    print(f"{left_s / 60:.0f} minutes are left for {len(candidates)} tests.", flush=True)
    runner, cores = Runner(ROOT, FOLDER, for_pytest), os.process_cpu_count() or 1
    runner.run(plan(candidates, left_s - CLOSING_S, jobs, cores, record.head(ROOT)), end_s)
    summary = summarize(candidates, runner.results, budget.last_overrun(ROOT))
    print(*summary.lines, sep="\n")
    return 0 if summary.has_passed else 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m tests.ci", description=__doc__, allow_abbrev=False)
    parser.add_argument("step", choices=["gather", "run", "record"])
    parser.add_argument("--minutes", type=float, default=20.0, help="the limit (default: 20)")
    parser.add_argument("--started-at", type=float, default=time.time(), help="the Unix time from which the minutes count (default: now)")  # fmt: skip
    parser.add_argument("--jobs", type=int, default=3, choices=range(1, 257), metavar="N", help="runs of pytest at a time, but at most one per core for required tests (default: 3)")  # fmt: skip
    return parser


if __name__ == "__main__":
    sys.exit(main())
