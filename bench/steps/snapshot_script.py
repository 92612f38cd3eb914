"""Trains a model with the tensors of SmolLM2-135M on a few tokens, and records how long each step boundary takes.

With ``--copies``, each step also times a plain copy of the rank's share of the state, so that both figures come from the
same second. Rank 0 appends a ``Timing`` of each step to ``--timings``.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import time
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import distroml
from bench.steps.epochs_script import note

WORDS, WIDTH, NARROW, HIDDEN, LAYERS, TOKENS = 49_152, 576, 192, 1536, 30, 64


class Layer(nn.Module):  # type: ignore[misc]
    """The weights of a Llama's layer. Attention itself has none, and is left out."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
        self.query, self.key, self.value, self.out, self.gate, self.up = (
            nn.Linear(WIDTH, size, bias=False)
            for size in (WIDTH, NARROW, NARROW, WIDTH, HIDDEN, HIDDEN)
        )
        self.down = nn.Linear(HIDDEN, WIDTH, bias=False)

    def forward(self, stream: Tensor) -> Any:
        normed = self.first(stream)
        pairs = (self.key(normed) * self.value(normed)).repeat(1, WIDTH // NARROW)
        normed = self.second(stream := stream + self.out(self.query(normed) * pairs))
        return stream + self.down(self.gate(normed).sigmoid() * self.up(normed))


def main() -> None:
    """Train until the process is killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", required=True)
    parser.add_argument("--timings", required=True)
    parser.add_argument("--layers", type=int, default=LAYERS)
    parser.add_argument("--ddp", action="store_true")
    parser.add_argument("--copies", action="store_true")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    model = _model(args.layers, is_sharded=not args.ddp)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    address, ended = 0, _clocks()
    for step in distroml.steps(10**9, model=model, optimizer=optimizer):
        began = _clocks()
        model(torch.randint(WORDS, (TOKENS,))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        times = _since(ended, began)
        if args.copies:
            address, copy_times = _copy(_share(optimizer, is_sharded=not args.ddp), address)
            times += copy_times
        dist.barrier()  # or the boundary would include the wait for a slower rank
        if dist.get_rank() == 0:
            _append(args.timings, [began[0], *times])
        note(args.stamps, step + 1)
        ended = _clocks()


def _model(layers: int, *, is_sharded: bool) -> Any:
    model = nn.Sequential(nn.Embedding(WORDS, WIDTH), *(Layer() for _ in range(layers)))
    if not is_sharded:
        return nn.parallel.DistributedDataParallel(model)
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (*model, model):
        fully_shard(part, mesh=mesh)
    return model


def _share(optimizer: Any, *, is_sharded: bool) -> list[Tensor]:
    """Return this rank's part of the weights and moments. The ranks of DDP each store a part of their common state."""
    tensors = [
        tensor.detach()
        for parameter, slots in optimizer.state.items()
        for tensor in (parameter, slots["exp_avg"], slots["exp_avg_sq"])
    ]
    if is_sharded:
        return [tensor.to_local().flatten() for tensor in tensors]
    return [tensor.flatten().chunk(dist.get_world_size())[dist.get_rank()] for tensor in tensors]


def _copy(tensors: Sequence[Tensor], address: int) -> tuple[int, list[float]]:
    """Copy tensors to ``address``, or to new memory if that is 0. Return the address and the times.

    A variable that held a tensor would become part of the snapshots.
    """
    size = sum(tensor.nbytes for tensor in tensors)
    allocate = ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t)(("malloc", ctypes.CDLL(None)))
    address = address or allocate(size)
    memory = torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.float32)
    targets = memory.split([*map(len, tensors)])
    dist.barrier()  # the ranks also take their snapshots at the same time
    began = _clocks()
    for target, tensor in zip(targets, tensors, strict=True):
        target.copy_(tensor)
    return address, _since(began, _clocks())


def _clocks() -> tuple[float, float]:
    return time.monotonic(), time.thread_time()


def _since(began: Sequence[float], ended: Sequence[float]) -> list[float]:
    return [last - first for first, last in zip(began, ended, strict=True)]


def _append(path: str, values: list[float]) -> None:
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)  # see ``note``
    os.write(file, f"{json.dumps(values)}\n".encode())
    os.close(file)


if __name__ == "__main__":
    main()
