"""The mock model under DistributedDataParallel, in a loop over steps, over epochs and batches, or of Accelerate."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

import distroml
from chaos.launcher.scripts import model, rank


def _build(weight: int, ballast_mib: int) -> tuple[torch.nn.Linear, torch.optim.SGD]:
    layer = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.constant_(layer.weight, weight)
    optimizer = torch.optim.SGD(layer.parameters(), lr=1.0)
    if ballast_mib:
        optimizer.state[layer.weight]["ballast"] = layer.weight.new_zeros(ballast_mib * 2**17)
    return layer, optimizer


def _step(step: int, network: Any, optimizer: Any, backward: Callable[[Any], object]) -> None:
    rank.compute(step)
    (weight,), world = network.parameters(), dist.get_world_size()
    share = model.gradient(int(weight.item()), step, dist.get_rank(), world)
    backward(network(torch.tensor([share * world], dtype=torch.float64)).sum())
    weight.grad.round_()  # the mean over three ranks is not exact
    optimizer.step()
    for state in optimizer.state.values():
        state["ballast"].fill_(step)
    optimizer.zero_grad()
    rank.complete(step, int(weight.item()))


def with_steps(options: argparse.Namespace) -> torch.nn.Linear:
    dist.init_process_group("gloo", timeout=timedelta(seconds=options.timeout))
    done, weight = rank.load(options.resume)
    layer, optimizer = _build(weight, options.ballast)
    network = torch.nn.parallel.DistributedDataParallel(layer)
    for index in distroml.steps(
        done, options.steps, model=network, optimizer=optimizer, every=options.every
    ):
        _step(index + 1, network, optimizer, torch.Tensor.backward)
    return layer


def with_epochs(options: argparse.Namespace) -> torch.nn.Linear:
    """Train in two loops in two functions, with a generator around the loader, as most public programs do."""
    dist.init_process_group("gloo", timeout=timedelta(seconds=options.timeout))
    done, weight = rank.load(options.resume)
    layer, optimizer = _build(weight, options.ballast)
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
        _step(step, network, optimizer, torch.Tensor.backward)


def _passed_on(loader: Iterable[Any]) -> Iterator[Any]:
    yield from loader


def with_accelerate(options: argparse.Namespace) -> torch.nn.Linear:
    from accelerate import Accelerator, InitProcessGroupKwargs

    group = InitProcessGroupKwargs(backend="gloo", timeout=timedelta(seconds=options.timeout))
    accelerator = Accelerator(cpu=True, kwargs_handlers=[group])
    done, weight = rank.load(options.resume)
    layer, optimizer = _build(weight, options.ballast)
    samples: Any = torch.arange(rank.SAVE_EVERY).repeat_interleave(accelerator.num_processes)
    network, optimizer, batches = accelerator.prepare(
        layer, optimizer, torch.utils.data.DataLoader(samples)
    )
    for epoch in distroml.epochs(done // rank.SAVE_EVERY, options.steps // rank.SAVE_EVERY):
        for batch in batches:
            step = epoch * rank.SAVE_EVERY + int(batch) + 1
            _step(step, network, optimizer, accelerator.backward)
    return layer


def main() -> None:
    options = rank.options()
    own_loop = with_epochs if options.epochs else with_steps
    layer = with_accelerate(options) if options.accelerate else own_loop(options)
    dist.barrier()
    rank.witness("finished", options.steps, weight=int(layer.weight.item()))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
