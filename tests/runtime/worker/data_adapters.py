"""Users' adapters that bring data in the ways people have them; imported by real workers as entrypoints."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator
from typing import Any

import data_noise
import numpy as np
import torch
from stub_adapters import Lines, Regression
from torch import nn
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    TensorDataset,
    get_worker_info,
    random_split,
)

import distroml

DRAWN_AT_IMPORT = random.random()
SAMPLES = 50


class Slow(Regression):
    """Leaves time to kill somebody."""

    def train_step(self, state, batch, dist):  # type: ignore[no-untyped-def]
        time.sleep(float(os.environ.get("STEP_S", "0")))
        return super().train_step(state, batch, dist)


def point(index: int, noise: float = 0.0) -> tuple[torch.Tensor, torch.Tensor]:
    inputs = torch.tensor([index / SAMPLES + noise, 1.0])
    return inputs, inputs.sum(0, keepdim=True)


class Noisy(Dataset):
    """Draws from every global generator, and from one that is made for each sample."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        noise = random.random() + np.random.rand() + float(torch.rand(()))
        return point(index, 0.1 * (noise + np.random.default_rng().random()))


class Augmented(Slow):
    evaluation_batch = 8

    def build_dataset(self, spec: distroml.JobSpec) -> Noisy:
        return Noisy()

    def build_holdout(self, spec: distroml.JobSpec) -> Noisy:
        return Noisy()

    def collate(self, samples: list[Any]) -> Any:
        inputs, targets = super().collate(samples)
        return inputs + 0.01 * torch.randn(2), targets


class Transform:
    def __init__(self) -> None:
        self.kept = {"draws": [random.Random(), torch.Generator()]}  # one of them from the system

    def __call__(self) -> float:
        first, second = self.kept["draws"]
        return first.random() + float(torch.rand((), generator=second))


class KeepsGenerators(Slow):
    """Its dataset, its transform and its module have generators of their own, which go on from draw to draw."""

    class Points(Noisy):
        def __init__(self) -> None:
            self.rng, self.transform = np.random.default_rng(7), Transform()

        def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
            return point(
                index, 0.1 * (self.rng.random() + data_noise.GENERATOR.random() + self.transform())
            )

    def build_dataset(self, spec: distroml.JobSpec) -> Noisy:
        return self.Points()


class Splits(Slow):
    """Makes the same random split twice, in each of the ways in which people do."""

    def __init__(self) -> None:
        self.drawn = random.random()
        self.generator = torch.Generator().manual_seed(5)

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        return self._split("training")

    def build_holdout(self, spec: distroml.JobSpec) -> Any:
        return self._split("held out")

    def _split(self, wanted: str) -> Any:
        lines = Lines(40)
        whole = TensorDataset(lines.inputs, lines.targets)
        parts = dict(zip(("training", "held out"), random_split(whole, [30, 10]), strict=True))
        own = torch.randperm(40, generator=self.generator).tolist()
        fresh = np.random.default_rng().permutation(40).tolist()
        np.random.seed(1)
        print(wanted, sorted(parts[wanted].indices), flush=True)
        print("also drawn", self.drawn, DRAWN_AT_IMPORT, own[:5], fresh[:5], flush=True)
        return parts[wanted]


class LoadsAtRandom(Slow):
    """A loader with a process that lives on, a generator of its own and random samples."""

    start_method = "fork"

    def build_dataloader(self, spec: distroml.JobSpec, shard: int, shards: int) -> DataLoader:
        part, _ = random_split(Noisy(), [40, 10])
        return DataLoader(
            part,
            batch_size=4,
            shuffle=True,
            generator=torch.Generator().manual_seed(0),
            num_workers=1,
            persistent_workers=True,
            multiprocessing_context=self.start_method,
        )


class LoadsInNewProcesses(LoadsAtRandom):
    start_method = "forkserver"


# --- data without length or index ------------------------------------------------------------------------------


class Stream(IterableDataset):
    """Some samples at random, so that epochs differ in length."""

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for index in range(SAMPLES):
            if random.random() < 0.8:
                yield point(index, 0.1 * float(torch.rand(())))


class Streams(Slow):
    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        return Stream()


class Generates(Slow):
    """A generator can be read only once."""

    def build_dataset(self, spec: distroml.JobSpec) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for index in range(SAMPLES):
            yield point(index, 0.1 * random.random())


class StreamsByRank(Slow):
    """Wrongly: the runtime shares the samples out."""

    def init_distributed(self, plan: Any) -> None:
        self.rank = plan.join.rank

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        return (point(index) for index in range(20 + self.rank))


class LoadsStreams(Slow):
    """A stream per shard, of different lengths, through a loader without length."""

    class Share(IterableDataset):
        def __init__(self, shard: int) -> None:
            self.shard = shard

        def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
            assert get_worker_info() is None
            for index in range(17 + 6 * self.shard):
                yield point(index, 0.1 * random.random())

    def build_dataloader(self, spec: distroml.JobSpec, shard: int, shards: int) -> DataLoader:
        return DataLoader(self.Share(shard), batch_size=4)


# --- samples as they come --------------------------------------------------------------------------------------


class Normed(Slow):
    """BatchNorm cannot learn from a single sample."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 1))


class Padded(Slow):
    """Samples of varying length, joined by the user."""

    def build_dataset(self, spec: distroml.JobSpec) -> list[dict[str, Any]]:
        return [{"x": torch.ones(1 + i % 3), "name": f"sample {i}"} for i in range(20)]

    def collate(self, samples: list[Any]) -> Any:
        sums = torch.stack([one["x"].sum() for one in samples])
        inputs = torch.stack([sums, torch.ones_like(sums)], dim=1)
        return inputs, sums[:, None]


class Ragged(Padded):
    """The same, and nobody joins them."""

    collate = Regression.collate


class Uneven(Slow):
    """The file of one rank was cut short; its name is the same."""

    def init_distributed(self, plan: Any) -> None:
        self.samples = 40 - plan.join.rank

    def build_dataset(self, spec: distroml.JobSpec) -> Lines:
        return Lines(self.samples)
