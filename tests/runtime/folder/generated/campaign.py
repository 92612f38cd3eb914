"""Tries many seeds, in processes of their own, and counts what came of them."""

from __future__ import annotations

import multiprocessing
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor

from tests.runtime.folder.generated import clock
from tests.runtime.folder.generated.trial import Verdict, try_seed

PROCESSES = 4
"""A trial mostly waits."""


def verdicts_of(seeds: Iterable[int], processes: int = PROCESSES) -> Iterator[Verdict]:
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(processes, context, clock.speed_up) as pool:
        yield from pool.map(try_seed, seeds)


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
