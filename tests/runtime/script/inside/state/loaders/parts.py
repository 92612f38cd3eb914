"""Datasets, samplers and collators that keep state in various ways."""

import itertools
import os
import random

import numpy as np
import torch
from torch.utils.data import IterableDataset

SAMPLES = 18
OF_THE_MODULE = np.random.RandomState(3)


class Noisy:
    """Draws from all global generators, and from two of its own that must stay alike."""

    def __init__(self, log=None):
        OF_THE_MODULE.seed(3)
        self.image, self.mask, self.log = np.random.default_rng(7), np.random.default_rng(7), log

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if self.log is not None:
            with self.log.open("a") as file:
                print(index, file=file)
        shared = torch.rand(()).item(), random.random(), np.random.rand(), OF_THE_MODULE.rand()
        return index, *shared, self.image.random(), self.mask.random()


class LateGenerator:
    """Makes its generator in each process, as the collator for masked language models does."""

    def __init__(self):
        self.generator, self.pid = random.Random(0), os.getpid()

    def __call__(self, samples):
        if self.pid != os.getpid():
            self.generator, self.pid = random.Random(1), os.getpid()
        return samples, self.generator.random()


class Counting:
    def __init__(self):
        self.calls = 0

    def __call__(self, samples):
        self.calls += 1
        return samples, self.calls


class Remembering:
    """Draws each sample's noise only once."""

    def __init__(self):
        self.noise = {}

    def __call__(self, samples):
        return [self.noise.setdefault(index, random.random()) for index, *_ in samples]


class Relabelled:
    """Changes the label of its last sample as each epoch begins."""

    def __init__(self, is_nested):
        self.rows, self.is_nested = [[at, 0] for at in range(100)], is_nested

    def set_epoch(self, epoch):
        if self.is_nested:
            self.rows[-1][1] = epoch
        elif epoch:
            self.rows[-1] = [99, epoch]

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


class Rotating:
    def __init__(self, samples):
        self.order = list(samples)

    def __iter__(self):
        self.order.append(self.order.pop(0))
        return iter(self.order)


class Lazy:
    def __init__(self, samples):
        self.epoch = 0

    def __iter__(self):
        self.epoch += 1
        for _ in range(SAMPLES):
            yield int(torch.randint(SAMPLES - self.epoch, ()))


class Shards(IterableDataset):
    """Reorders its shards for each epoch, and shuffles through a buffer with the generator that dropout uses too."""

    def __init__(self):
        self.shards, self.epoch = [0, 10, 20, 30], 0

    def __iter__(self):
        random.shuffle(self.shards)
        buffer = []
        for sample in (shard + at for shard in self.shards for at in range(5)):
            buffer.append((self.epoch, sample))
            if len(buffer) > 3:
                yield buffer.pop(int(torch.randint(4, ())))
        self.epoch += 1


class Endless(IterableDataset):
    """Each epoch goes on where the last one stopped."""

    def __init__(self):
        self.source = (number * number for number in itertools.count())

    def __iter__(self):
        return itertools.islice(self.source, 18)


class Seekable(IterableDataset):
    """Keeps a loaded position for good, as many do."""

    def __init__(self):
        self.start = self.position = 0

    def __iter__(self):
        for position in range(self.start + 1, 61):
            self.position = position
            print("read")
            yield self.position, torch.rand(()).item()

    def state_dict(self):
        return self.position

    def load_state_dict(self, position):
        self.start = position


class Inexact(Seekable):
    def state_dict(self):
        return self.position + 1


class Broken(Seekable):
    def state_dict(self):
        raise NotImplementedError
