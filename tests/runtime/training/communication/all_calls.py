"""Each call of a ``Communicator`` with its result, for any backend and two ranks or more. Also a program for launchers."""

from __future__ import annotations

import torch

import distroml
from distroml.runtime.training.communication.communicator import Communicator


def check_all(world: Communicator) -> None:
    for device in dict.fromkeys([world.device, torch.device("cpu")]):
        for rows in (1, 10_001):
            _check(world, rows, device)
        ends = world.subgroup([world.world_size - 1, 0])
        assert (ends is None) == (0 < world.rank < world.world_size - 1)
        if ends is not None:
            _check(ends, 5, device)


def _check(group: Communicator, rows: int, device: torch.device) -> None:
    rank, size = group.rank, group.world_size
    drawn = torch.randn(size, 3, rows, generator=torch.Generator().manual_seed(0))
    of = drawn.to(device).transpose(1, 2)  # not contiguous
    total = sum(of[1:], of[0])
    results = {"sum": total, "mean": total / size, "min": of.amin(0), "max": of.amax(0)}
    for op, expected in results.items():
        own = of[rank].clone()
        assert torch.equal(group.reduce_scatter(own, op), expected.tensor_split(size)[rank])
        assert group.all_reduce(own, op) is own
        assert torch.equal(own, expected)
    half = of.bfloat16()
    rounded_once = sum(half[1:], half[0].float()).bfloat16()
    assert torch.equal(group.all_reduce(half[rank]), rounded_once)
    assert group.all_reduce(torch.tensor(2, device=device), "product") == 2**size
    assert torch.equal(group.all_gather_tensor(of[rank] > 0), of > 0)
    assert group.all_gather([rank, 0.1]) == [[one, 0.1] for one in range(size)]
    assert torch.equal(group.broadcast(torch.nn.Parameter(of[rank].clone()), 1), of[1])
    came = group.send_recv(of[rank], to=(rank + 1) % size, source=(rank - 1) % size)
    assert torch.equal(came, of[rank - 1])
    if rank == 0:
        group.send(of[0], 1, tag=7)
    elif rank == 1:
        assert torch.equal(group.recv(torch.empty_like(total), 0, tag=7), of[0])


def main() -> None:
    everybody = distroml.communicator()
    check_all(everybody)
    print(f"{everybody.world_size} ranks on {everybody.backend}", flush=True)


if __name__ == "__main__":
    main()
