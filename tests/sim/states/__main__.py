"""Prints the file calls of runs with the given numbers of hosts."""

import sys

from tests.sim.states.costs import LAYOUTS, measure, table_of

for hosts in map(int, sys.argv[1:] or ["64"]):
    for layout in LAYOUTS:
        print(
            f"{hosts:,} hosts of 8 ranks, {layout}\n{table_of(measure(hosts, layout))}\n",
            flush=True,
        )
