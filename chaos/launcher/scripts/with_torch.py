"""The mock model under DistributedDataParallel, in a loop over steps, or over epochs and batches."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

import distroml
from chaos.launcher.scripts import layers, rank


def with_steps(options: argparse.Namespace) -> torch.nn.Linear:
    dist.init_process_group("gloo", timeout=timedelta(seconds=options.timeout))
    done, weight = rank.load(options.resume)
    layer, optimizer = layers.build(weight, options.ballast)
    network = torch.nn.parallel.DistributedDataParallel(layer)
    for index in distroml.steps(
        done, options.steps, model=network, optimizer=optimizer, every=options.every
    ):
        layers.step(index + 1, network, optimizer, torch.Tensor.backward)
    return layer


def with_epochs(options: argparse.Namespace) -> torch.nn.Linear:
    """Train in two loops in two functions, with a generator around the loader, as most public programs do."""
    dist.init_process_group("gloo", timeout=timedelta(seconds=options.timeout))
    done, weight = rank.load(options.resume)
    layer, optimizer = layers.build(weight, options.ballast)
    network = torch.nn.parallel.DistributedDataParallel(layer)
    samples: Any = torch.arange(rank.SAVE_EVERY)
    loader = torch.utils.data.DataLoader(samples)
    numbers = range(done // rank.SAVE_EVERY, options.steps // rank.SAVE_EVERY)
    for epoch in distroml.epochs(numbers, every=options.every):
        _train_one_epoch(epoch, loader, network, optimizer)
    return layer


def _train_one_epoch(epoch: int, loader: Iterable[Any], network: Any, optimizer: Any) -> None:
    for index, batch in distroml.batches(enumerate(_passed_on(loader))):
        # A wrong count or a wrong batch gives a wrong step, and with it a wrong weight.
        step = epoch * rank.SAVE_EVERY + 2 * index - int(batch) + 1
        layers.step(step, network, optimizer, torch.Tensor.backward)


def _passed_on(loader: Iterable[Any]) -> Iterator[Any]:
    yield from loader


def main() -> None:
    options = rank.options()
    layers.finish(options.steps, (with_epochs if options.epochs else with_steps)(options))


if __name__ == "__main__":
    main()
