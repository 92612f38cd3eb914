"""A training loop in miniature, whose run with a plain loader is the reference for all others."""

from __future__ import annotations

import itertools
import random
from collections import deque

import numpy as np
import torch

from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.loaders.tracking import track

PLACES = (0, 1), (0, 6), (1, 0), (1, 1), (1, 5), (2, 0), (2, 6)
WORKERS = {"num_workers": 2, "multiprocessing_context": "fork"}
PERSISTENT = WORKERS | {"persistent_workers": True}


class Run:
    """Trains on the loader that ``make`` returns. Each step draws from torch's generator, as dropout does.

    Args:
        ahead: how many batches it fetches before it needs them.
        limit: the steps after which it leaves an epoch.
        resumes: one of another run's ``tops``.
    """

    def __init__(self, make, *, epochs=3, ahead=1, limit=None, is_tracked=True, resumes=None):
        for seed in (torch.manual_seed, np.random.seed, random.seed):
            seed(0)
        self.loader, self._ahead, self._limit = make(), ahead, limit
        self._batches = track(self.loader, "training", ahead) if is_tracked else None
        self.steps, self.tops = [], {}
        first = 0 if resumes is None else pickling.loads(resumes)[0]
        for epoch in range(first, epochs):
            for part in (self.loader.dataset, self.loader.sampler):
                if hasattr(part, "set_epoch"):
                    part.set_epoch(epoch)
            if is_tracked:
                self._batches.begin()
            self._train(epoch, *(self._resume(resumes) if resumes and epoch == first else ()))

    def _resume(self, top):
        _, taken, held, position, generators = pickling.loads(top)
        iterator = None
        if taken:
            self._batches.resume(position, held)
            iterator = iter(self.loader)
        else:
            self._batches.restore(position)
        Randomness({}).load_state_dict(generators)
        return taken, iterator, [next(iterator) for _ in range(held)]

    def _train(self, epoch, first=0, iterator=None, held=()):
        held = deque(held)
        for taken in itertools.islice(itertools.count(), first, self._limit):
            if self._batches is not None:
                position, generators = self._batches.state_dict(), Randomness({}).state_dict()
                top = epoch, taken, len(held), position, generators
                self.tops[epoch, taken] = pickling.dumps(top)
            iterator = iter(self.loader) if iterator is None else iterator
            while len(held) <= self._ahead and (batch := next(iterator, None)) is not None:
                held.append(batch)
            if not held:
                return
            self.steps.append(((epoch, taken), held.popleft(), torch.rand(()).item()))


def assert_resumes(make, *places, **options):
    """Each failure at an epoch and a batch hits the process that replaced the last one. Returns the last process's run."""
    plain = Run(make, is_tracked=False, **options).steps
    run = Run(make, **options)
    assert run.steps == plain
    for place in places:
        run = Run(make, resumes=run.tops[place], **options)
        assert run.steps == [one for one in plain if one[0] >= place], place
    return run
