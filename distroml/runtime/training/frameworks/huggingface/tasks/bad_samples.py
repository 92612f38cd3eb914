"""Finds the samples that a task cannot use, and names them: before training, or when their batch fails."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

import numpy as np

from distroml.common.step_ranges import range_of
from distroml.errors import InvalidDataset
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.feed import Feed
from distroml.runtime.datasets.reading.naming import name_sample
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.batches.sample_order import Indices
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.frameworks.huggingface.tasks.base import TRIED_SAMPLES, Sample, Task
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec
from distroml.spec.frameworks.fine_tunes.fields import ARGS
from distroml.spec.health import given_skips

TRAINING_LIMIT_S: Final = 30.0
HELD_OUT_LIMIT_S: Final = 10.0
"""How long each rank checks its share of the samples before the first step."""
MAX_EPOCHS: Final = 3
"""The number of epochs to check if a single epoch may skip samples."""
MAX_NAMED: Final = 5
_REPORT_EVERY_S: Final = 1.0
_READ_AT_ONCE: Final = 256

Numbered = Iterable[tuple[int, Sample]]


@dataclass(frozen=True, kw_only=True)
class TaskData(Registered):
    """A registered dataset that names the sample for which a batch has failed."""

    task: Task

    def explain_failure(self, samples: list[Any], ids: Indices) -> None:
        numbered = zip(map(int, ids), samples, strict=True)
        if problem := _describe_bad(self.task, self.dataset, numbered):
            raise InvalidDataset(problem) from None


@contextmanager
def naming_samples(dataset: Dataset) -> Iterator[None]:
    """Convert ``Unfit`` to an ``InvalidDataset`` that names the bad sample, or sample 0 if the error has no index."""
    try:
        yield
    except Unfit as error:
        raise InvalidDataset(f"{name_sample(dataset, error.number or 0)} {error}.") from None


def first_useful_sample(task: Task, dataset: Dataset) -> Sample:
    """Return the first valid sample that has a training target.

    Raises:
        InvalidDataset: there is none among the first ``TRIED_SAMPLES`` samples.
    """
    tried = dataset[:TRIED_SAMPLES]
    for sample in tried:
        if not task.why_unfit(sample) and any(map(task.has_target, task.rows(sample))):
            useful: Sample = sample
            return useful
    raise InvalidDataset(
        _describe_bad(task, dataset, enumerate(tried))
        or f"None of the first {len(tried)} samples of {dataset!r} has anything to learn within its first "
        f"{task.max_length:,} tokens. Check the data, or raise {ARGS}.max_length."
    )


class Preflight:
    """Validates this rank's share of the samples before training, without collectives or effects on results."""

    def __init__(self, task: Task, spec: JobSpec, dist: Dist) -> None:
        self._task, self._spec, self._dist = task, spec, dist

    def check_held_out(self, dataset: Dataset) -> None:
        """Check held-out samples up to a time limit, and raise ``InvalidDataset`` if any is unusable."""
        samples = self._within(HELD_OUT_LIMIT_S, dataset, self._share_of(dataset))
        if problem := _describe_bad(self._task, dataset, samples):
            raise InvalidDataset(problem)

    def check_steps(self, dataset: Dataset, schedule: Schedule, steps: range) -> None:
        """Check the samples of upcoming steps up to a time limit, and raise ``InvalidDataset`` if any is unusable.

        If the job may stop early, before it reaches the sample, the problem is only logged.
        """
        spec, per_epoch = self._spec, schedule.batches_per_epoch
        leaves_out = len(dataset.members) > 1 or schedule.drop_last or given_skips(spec)
        steps = steps[: per_epoch * (MAX_EPOCHS if leaves_out or steps.start % per_epoch else 1)]
        try:
            with closing(Feed(dataset, schedule, spec.seed, end_step=steps.stop)) as feed:
                samples = self._within(TRAINING_LIMIT_S, dataset, self._read_in(feed, steps))
                if problem := _describe_bad(self._task, dataset, samples):
                    raise InvalidDataset(problem)
        except CollectiveBroken:
            raise
        except Exception as error:  # also of the job's transform
            if spec.early_stopping is None and spec.time_limit_s is None:
                raise
            say(f"huggingface: unless it ends early, the job will fail: {error}")

    def _share_of(self, dataset: Dataset) -> Numbered:
        rank, ranks = self._dist.rank, self._dist.world_size
        own = range(len(dataset) * rank // ranks, len(dataset) * (rank + 1) // ranks)
        for begin in own[::_READ_AT_ONCE]:
            indices = np.arange(begin, min(begin + _READ_AT_ONCE, own.stop))
            yield from zip(
                dataset.ids_at(indices).tolist(), dataset.__getitems__(indices), strict=True
            )

    def _read_in(self, feed: Feed, steps: range) -> Numbered:
        shards, skips = self._dist.shards, given_skips(self._spec)
        for step in steps:
            if range_of(skips, step + 1) is None:
                for share in feed.take(step, shards.mine, shards.count):
                    yield from zip(share.ids.tolist(), share.samples, strict=True)

    def _within(self, limit_s: float, dataset: Dataset, samples: Numbered) -> Numbered:
        """Yield the distinct samples that need a full validity check, until ``limit_s`` seconds have passed."""
        began_s = reported_s = time.monotonic()
        seen: set[int] = set()
        for number, sample in samples:
            if (now_s := time.monotonic()) - began_s >= limit_s:
                say(
                    f"huggingface: this rank has checked {len(seen):,} samples of {dataset!r} in {limit_s:.0f} s; "
                    "the others are checked when they are read"
                )
                return
            if now_s - reported_s >= _REPORT_EVERY_S:
                reported_s = now_s
                self._dist.check_generation()
                start_progress.advanced()
            if number not in seen:
                seen.add(number)
                if not self._task.is_surely_fit(sample):
                    yield number, sample


def _describe_bad(task: Task, dataset: Dataset, samples: Numbered) -> str:
    """Return a message that explains the first bad sample and names a few more, or '' if all are valid."""
    bad = ((number, why) for number, sample in samples if (why := task.why_unfit(sample)))
    if not (found := sorted(islice(bad, MAX_NAMED))):
        return ""
    first, *others = (name_sample(dataset, number) for number, _ in found)
    more = f" Other bad samples include: {'; '.join(others)}." if others else ""
    return f"{first} {found[0][1]}.{more}"
