"""Trains a small convolutional network with DDP, in loops over epochs and batches of the usual shape.

Under torchrun, ``distroml.epochs`` and ``distroml.batches`` hand over their iterables' own iterators. Each rank records
the start of a step in ``--begins`` and its end in ``--stamps``.
"""

from __future__ import annotations

import argparse
import os
import time
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import distroml

EPOCHS, BATCH_SIZE, CLASSES, WIDTH, BLOCKS = 1000, 16, 10, 32, 8


class Images:
    """Generated images with random noise."""

    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.randn(3, 32, 32) + index % CLASSES, index % CLASSES


class Meter:
    """A window of losses, which a generator around the loader prints."""

    def __init__(self) -> None:
        self.losses: deque[float] = deque(maxlen=20)

    def log_every(self, batches: Iterable[Any]) -> Iterator[Any]:
        for index, batch in enumerate(batches):
            yield batch
            if index % 20 == 0:
                print(f"batch {index}: loss {sum(self.losses) / len(self.losses):.4f}")


def main() -> None:
    """Train until the process is killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", required=True)
    parser.add_argument("--begins", required=True)
    parser.add_argument("--batches", type=int, required=True)
    args = parser.parse_args()
    dist.init_process_group("gloo")
    layers: list[nn.Module] = [nn.Conv2d(3, WIDTH, 2, stride=2)]
    for _ in range(BLOCKS):
        layers += nn.Conv2d(WIDTH, WIDTH, 3, padding=1), nn.BatchNorm2d(WIDTH), nn.ReLU()
    layers += nn.Flatten(), nn.Linear(WIDTH * 16 * 16, 256), nn.ReLU(), nn.Linear(256, CLASSES)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    images: Any = Images(args.batches * BATCH_SIZE * dist.get_world_size())
    sampler: DistributedSampler[int] = DistributedSampler(images)
    loader = DataLoader(images, BATCH_SIZE, sampler=sampler)
    for epoch in distroml.epochs(range(EPOCHS)):
        sampler.set_epoch(epoch)
        _train_one_epoch(args, epoch, model, optimizer, loader)


def _train_one_epoch(
    args: argparse.Namespace, epoch: int, model: nn.Module, optimizer: Any, loader: Iterable[Any]
) -> None:
    meter, first = Meter(), epoch * args.batches + 1
    for step, (inputs, labels) in distroml.batches(enumerate(meter.log_every(loader), first)):
        note(args.begins, step)
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        meter.losses.append(loss.item())
        note(args.stamps, step)


def note(path: str, step: int) -> None:
    """Append this rank's stamp of a step to a file."""
    # With ``open``, DistroML would follow the file as one of the script's logs, and the clock would cost time.
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(file, f"[{dist.get_rank()}, {os.getpid()}, {step}, {time.monotonic()}]\n".encode())
    os.close(file)


if __name__ == "__main__":
    main()
