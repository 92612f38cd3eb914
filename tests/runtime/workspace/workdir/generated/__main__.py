"""Tries generated scripts for as long as you like."""

from __future__ import annotations

import argparse
import sys

from tests.runtime.workspace.workdir.generated.campaign import PROCESSES, figures_of, verdicts_of


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--processes", type=int, default=PROCESSES)
    parser.add_argument("--brief", action="store_true", help="do not print scripts")
    given, verdicts = parser.parse_args(), []
    if min(given.seeds, given.processes) < 1:
        parser.error("--seeds and --processes must be at least 1")
    for verdict in verdicts_of(range(given.seed, given.seed + given.seeds), given.processes):
        verdicts.append(verdict)
        if verdict.violations or given.seeds == 1:
            print(verdict.told(with_script=not given.brief), flush=True)
    for name, count in figures_of(verdicts).items():
        print(f"{count:6} {name}")
    return any(verdict.violations for verdict in verdicts)


if __name__ == "__main__":
    sys.exit(main())
