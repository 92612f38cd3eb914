"""A usual DDP script with short steps, which times itself. It imports DistroML only with ``--marked``.

Each rank prints an event after its first step, before the last sixth of the timed ones, and after them. Rank 0 then
times ``deepcopy`` and the writing of small files, so that a marked loop's protection of files is at work.
"""

from __future__ import annotations

import argparse
import copy
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

WIDTH, CLASSES, BATCH_SIZE, BATCHES, EPOCHS, LOG_EVERY = 384, 10, 128, 200, 10_000, 20
CHORE_STEPS, FILES, LAST_PART = 15, 400, 6


def main() -> None:
    """Train until the process is killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--tensors", type=int, default=0, help="small tensors in a variable")
    parser.add_argument("--marked", action="store_true")
    args = parser.parse_args()
    if args.marked:
        import distroml
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(_model())
    tables = [torch.randn(16) for _ in range(args.tensors)]
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    count = BATCHES * BATCH_SIZE * dist.get_world_size()
    data = TensorDataset(torch.randn(count, 32), torch.randint(CLASSES, (count,)))
    sampler: DistributedSampler[int] = DistributedSampler(data)
    loader = DataLoader(data, BATCH_SIZE, sampler=sampler)
    step, forward_s = 0, 0.0
    for epoch in distroml.epochs(range(EPOCHS)) if args.marked else range(EPOCHS):
        sampler.set_epoch(epoch)
        for inputs, labels in distroml.batches(loader) if args.marked else loader:
            optimizer.zero_grad()
            forward_s -= time.thread_time()
            loss = nn.functional.cross_entropy(model(inputs), labels)
            forward_s += time.thread_time()
            loss.backward()
            optimizer.step()
            step += 1
            if step % LOG_EVERY == 0 and dist.get_rank() == 0:
                print(f"step {step}: loss {loss.item():.4f}", flush=True)
            if step - 1 in (0, args.steps - args.steps // LAST_PART, args.steps):
                _tell(at_s=time.monotonic(), forward_s=forward_s, waited_s=_waited_s())
            elif 0 < step - 1 - args.steps <= CHORE_STEPS and dist.get_rank() == 0:
                _do_chores(Path(f"samples/{step}"))
    del tables


def _model() -> nn.Module:
    layers: list[nn.Module] = [nn.Linear(32, WIDTH), nn.ReLU()]
    for _ in range(3):
        layers += nn.Linear(WIDTH, WIDTH), nn.ReLU()
    return nn.Sequential(*layers, nn.Linear(WIDTH, CLASSES))


def _do_chores(folder: Path) -> None:
    def write() -> None:
        for number in range(FILES):
            with open(f"{folder}/{number}.png", "wb") as file:
                file.write(b"x")

    notes = [
        {"id": number, "box": [1.0 * number, 2.0, 3.0, 4.0], "outline": [*map(float, range(40))]}
        for number in range(600)
    ]
    folder.mkdir(parents=True)
    _tell(
        arithmetic_s=_cpu_s(lambda: sum(number * number for number in range(200_000))),
        copying_s=_cpu_s(lambda: copy.deepcopy(notes)),
        creating_s=_cpu_s(write),
        rewriting_s=_cpu_s(write),
    )


def _cpu_s(work: Callable[[], object]) -> float:
    began_s = time.thread_time()
    work()
    return time.thread_time() - began_s


def _waited_s() -> float:
    """Return how long this thread has waited for a core."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def _tell(**fields: float) -> None:
    sys.stdout.write(json.dumps({"rank": dist.get_rank(), "pid": os.getpid(), **fields}) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
