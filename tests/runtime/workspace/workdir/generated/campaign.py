"""Tries many seeds, in processes of their own, and counts what came of them."""

from __future__ import annotations

import math
import pickle
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.runtime.workspace.workdir.generated import clock
from tests.runtime.workspace.workdir.generated.trial import Verdict, try_seed

ROOT = Path(__file__).parents[5]
MAX_BATCH = 25
PROCESSES = 4
"""A trial mostly waits."""


def verdicts_of(seeds: Iterable[int], processes: int = PROCESSES) -> Iterator[Verdict]:
    """Not by ``multiprocessing``: a chaos test beside this one would take its semaphores for left over."""
    every = list(seeds)
    size = min(MAX_BATCH, math.ceil(len(every) / processes))
    with ThreadPoolExecutor(processes) as pool:
        for verdicts in pool.map(
            _in_a_process, (every[at : at + size] for at in range(0, len(every), size))
        ):
            yield from verdicts


def try_seeds(path: str, *seeds: str) -> None:
    clock.speed_up()
    Path(path).write_bytes(pickle.dumps([try_seed(int(seed)) for seed in seeds]))


def _in_a_process(seeds: list[int]) -> list[Verdict]:
    program = f"import sys, {__name__} as campaign; campaign.try_seeds(*sys.argv[1:])"
    with tempfile.NamedTemporaryFile() as file:
        subprocess.run(
            [sys.executable, "-c", program, file.name, *map(str, seeds)], cwd=ROOT, check=True
        )
        return pickle.load(file)


def figures_of(verdicts: Iterable[Verdict]) -> Counter[str]:
    figures: Counter[str] = Counter()
    for one in verdicts:
        facts = {
            "seeds": True,
            "right": one.is_right,
            "right on a plain disk": one.is_right_on_plain_disk,
            "right only here": one.is_right and not one.is_right_on_plain_disk,
            "resumed": one.is_right and one.has_resumed,
            "lost a node": one.has_lost_node,
            "resumed after a node's loss": one.is_right and one.has_resumed and one.has_lost_node,
        }
        figures.update({name: int(holds) for name, holds in facts.items()})
        figures.update(f"violation: {kind}" for kind in one.violations)
        if one.excluded:
            figures[f"excluded: {one.excluded}"] += 1
    return figures
