"""The mock model as a layer of torch, with its step and its last testimony."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from chaos.launcher.scripts import model, rank


def build(weight: int, ballast_mib: int) -> tuple[torch.nn.Linear, torch.optim.SGD]:
    layer = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.constant_(layer.weight, weight)
    optimizer = torch.optim.SGD(layer.parameters(), lr=1.0)
    if ballast_mib:
        optimizer.state[layer.weight]["ballast"] = layer.weight.new_zeros(ballast_mib * 2**17)
    return layer, optimizer


def step(number: int, network: Any, optimizer: Any, backward: Callable[[Any], object]) -> None:
    rank.compute(number)
    (weight,), world = network.parameters(), dist.get_world_size()
    share = model.gradient(int(weight.item()), number, dist.get_rank(), world)
    backward(network(torch.tensor([share * world], dtype=torch.float64)).sum())
    weight.grad.round_()  # the mean over three ranks is not exact
    optimizer.step()
    for state in optimizer.state.values():
        state["ballast"].fill_(number)
    optimizer.zero_grad()
    rank.complete(number, int(weight.item()))


def finish(steps: int, layer: torch.nn.Linear) -> None:
    dist.barrier()
    rank.witness("finished", steps, weight=int(layer.weight.item()))
    dist.destroy_process_group()
