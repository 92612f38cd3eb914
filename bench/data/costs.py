"""``python -m bench.data.costs ORDER``: measure one operation's CPU time and peak memory. ORDER is as in ``probe``."""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from bench.data.loaders import BATCH
from bench.data.probe import serve
from bench.strategies.probe import counters, reset_peak
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.index import decode, encode
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.member import Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.sdk.datasets import dataset

RANKS, RANK_BATCH, RANK_STEPS = 64, 4096, 100


class Cost(NamedTuple):
    cpu_s: float
    peak_mib: float
    """The peak increase in resident memory, including mapped files."""


def register(place: str, tiny: str, chunk_bytes: int, index: str) -> Cost:
    """Measure indexing the files, as a registration does. A warm-up on the ``tiny`` files excludes import costs."""

    def work(files: str) -> None:
        new_index = build_index(LocalStore(files), Parsing(chunk_bytes=chunk_bytes))
        Path(index).write_bytes(encode(new_index))

    work(tiny)
    return _cost_of(lambda: work(place))


def read(place: str, tiny: str, index: str) -> Cost:
    """Measure opening the index that ``register`` wrote and reading one epoch.

    Raises:
        ValueError: the epoch had the wrong number of samples.
    """

    def work() -> None:
        supply = DirectSupply(LocalStore(place))
        data = Dataset([Member(place, decode(Path(index).read_bytes()), supply)])
        batches = data.batches(BATCH, rank=0, world_size=1)
        if (samples := sum(len(next(iter(batch.values()))) for batch in batches)) != len(data):
            raise ValueError(f"an epoch of {data} had {samples} samples")

    with warnings.catch_warnings(action="ignore"):
        list(dataset(tiny).batches(BATCH, rank=0, world_size=1))
    return _cost_of(work)


def rank() -> Cost:
    """Measure opening the job's dataset and reading across an epoch boundary, where two sample orders are in use."""

    def work() -> None:
        data = dataset()
        start = len(data) // RANK_BATCH - RANK_STEPS // 2
        batches = data.batches(RANK_BATCH, rank=0, world_size=RANKS, start=start, epochs=2)
        for _ in islice(batches, RANK_STEPS):
            pass

    return _cost_of(work)


def _cost_of(work: Callable[[], None]) -> Cost:
    reset_peak()
    before_kib, began_s = counters("status")["VmHWM"], time.process_time()
    work()
    return Cost(time.process_time() - began_s, (counters("status")["VmHWM"] - before_kib) / 1024)


if __name__ == "__main__":
    serve(register, read, rank)
