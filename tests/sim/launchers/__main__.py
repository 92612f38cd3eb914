"""`python -m tests.sim.launchers`: many seeds; the stories of those that failed, and exit status 1."""

import argparse
import sys

from tests.sim.launchers.racks import LargeRun
from tests.sim.launchers.run import violation_of

STORIES = 3

parser = argparse.ArgumentParser(prog="python -m tests.sim.launchers", description=__doc__)
parser.add_argument("--seeds", type=int, default=2000)
parser.add_argument("--first", type=int, default=0)
parser.add_argument(
    "--hosts", help="instead of seeds, the life of runs of these sizes, such as 64,1024"
)
given = parser.parse_args()
if given.hosts:
    print("Each figure is that of the median host (the busiest without a vote; the busiest voter).")
    for hosts in map(int, given.hosts.split(",")):
        for name, phase in (LargeRun(hosts).live() | LargeRun(hosts).end()).items():
            print(f"{hosts} hosts, {name}: {phase}", flush=True)
    sys.exit(0)
failed = 0
for story in filter(None, map(violation_of, range(given.first, given.first + given.seeds))):
    failed += 1
    print(story if failed <= STORIES else story.partition("\n")[0], flush=True)
print(f"{failed} of {given.seeds} seeds failed")
sys.exit(bool(failed))
