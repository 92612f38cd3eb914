"""Tries generated training jobs for as long as you like."""

from __future__ import annotations

import argparse
import sys
import warnings
from collections import Counter
from functools import partial

import torch

from tests.runtime.training.generated.campaign import figures_of, shrunk, told, verdicts_of
from tests.runtime.training.generated.drawing import draw
from tests.runtime.training.generated.job import Job, job_of
from tests.runtime.training.generated.trial import Verdict, try_job
from tests.runtime.worker.agent_stub import AgentStub


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--jobs", type=int, default=1, help="how many run at once")
    parser.add_argument("--job", type=job_of, action="append", help="replays what a fault printed")
    parser.add_argument("--shrink", type=int, default=3, help="how many faults of each kind")
    given = parser.parse_args()
    if min(given.seeds, given.jobs) < 1:
        parser.error("--seeds and --jobs must be at least 1")
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    seen: Counter[str] = Counter()

    def judge(agent: AgentStub, job: Job) -> Verdict:
        verdict = try_job(agent, job)
        if verdict.outcome != "fault" or given.job:
            return verdict
        seen[verdict.kind] += 1
        is_new = seen[verdict.kind] <= given.shrink
        return shrunk(verdict, partial(try_job, agent)) if is_new else verdict

    jobs = given.job or map(draw, range(given.seed, given.seed + given.seeds))
    verdicts = []
    for seed, verdict in enumerate(verdicts_of(jobs, given.jobs, judge), given.seed):
        verdicts.append(verdict)
        if given.job:
            print(told(verdict, lines=100), flush=True)
        elif verdict.outcome == "fault" or given.seeds == 1:
            print(f"seed {seed}, {told(verdict)}", flush=True)
    for name, count in sorted(figures_of(verdicts).items()):
        print(f"{count:6} {name}")
    return any(verdict.outcome == "fault" for verdict in verdicts)


if __name__ == "__main__":
    sys.exit(main())
