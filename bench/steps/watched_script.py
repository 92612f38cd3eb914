"""A script with tiny steps, in whose CPU time the cost of DistroML's hooks stands out.

It first steps as fast as it can, and prints the training thread's CPU time per step. It then steps every ``STEP_S``, so that
the processes around it can be measured.
"""

from __future__ import annotations

import itertools
import json
import os
import time

BLOCKS, BLOCK_STEPS = 16, 200
STEP_S = 0.1


def main() -> None:
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(BLOCK_STEPS, 4)))

    def block(pause_s: float = 0.0) -> float:
        began_s = time.thread_time()
        for (batch,) in loader:
            optimizer.zero_grad()
            loss = model(batch).square().mean()
            loss.backward()
            optimizer.step()
            dist.all_reduce(loss.detach())
            if pause_s:
                print(f"step {next(steps)}: loss {loss.item():.4f}", flush=True)
                time.sleep(pause_s)
        return (time.thread_time() - began_s) / BLOCK_STEPS

    # Other work on the host only ever slows a block down.
    step_cpu_s = min(block() for _ in range(BLOCKS))
    print(json.dumps({"pid": os.getpid(), "step_cpu_s": step_cpu_s}), flush=True)
    steps = itertools.count(BLOCKS * BLOCK_STEPS + 1)
    while True:
        block(STEP_S)


if __name__ == "__main__":
    main()
