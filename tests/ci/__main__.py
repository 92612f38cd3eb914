"""Runs the required tests, and then those that matter most until the time is up. ``make ci`` calls this.

Unknown options are handed to pytest.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.ci.candidates import gather
from tests.ci.listing import list_tests
from tests.ci.planning import plan
from tests.ci.required import required_among
from tests.ci.running import Runner
from tests.ci.summary import summarize
from tests.compat.releases import LAST
from tests.suite import budget, record

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build/ci"
CLOSING_S = 90.0
"""The time that is kept at the end for interrupting tests, and for the summary."""


def main() -> int:
    arguments, for_pytest = _parser().parse_known_args()
    spent_s = time.time() - arguments.started_at
    deadline_s = time.monotonic() + arguments.minutes * 60 - spent_s - CLOSING_S
    # Both end the tests in order. A handler also keeps children from inheriting an ignored SIGINT.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)
    try:
        tiers = list_tests(ROOT, FOLDER / "tests.json")
        required = required_among(tiers)
    except (subprocess.CalledProcessError, LookupError) as error:
        print(error, file=sys.stderr)
        return 1
    entries = record.read(record.COMMITTED, record.machine_file())
    if arguments.save_record:
        record.write(record.COMMITTED, (entries[test] for test in tiers if test in entries))
        print(f"Wrote {record.COMMITTED.relative_to(ROOT)}. Commit it.")
        return 0

    candidates = gather(ROOT, tiers, entries, required, LAST.commit)
    left_s = deadline_s - time.monotonic()
    print(f"{left_s / 60:.0f} minutes are left for {len(candidates)} tests.", flush=True)
    runner = Runner(ROOT, FOLDER, arguments.jobs, for_pytest)
    runner.run(plan(candidates, left_s, arguments.jobs, record.head(ROOT)), deadline_s)
    summary = summarize(candidates, runner.results, budget.last_overrun(ROOT))
    print(*summary.lines, sep="\n")
    return 0 if summary.has_passed else 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m tests.ci", description=__doc__, allow_abbrev=False)
    parser.add_argument("--minutes", type=float, default=20.0, help="the limit (default: 20)")
    parser.add_argument("--started-at", type=float, default=time.time(), help="the Unix time from which the minutes count (default: now)")  # fmt: skip
    parser.add_argument("--jobs", type=int, default=3, choices=range(1, 257), metavar="N", help="runs of pytest at a time (default: 3)")  # fmt: skip
    parser.add_argument("--save-record", action="store_true", help="only add this machine's results to the committed record")  # fmt: skip
    return parser


if __name__ == "__main__":
    sys.exit(main())
