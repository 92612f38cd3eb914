"""Holds 135 M parameters with Adam's moments, divided among the ranks, and changes each tensor a little in each step.

A step takes only milliseconds, so the time after a signal is DistroML's own. Each rank records its steps in ``--stamps``.
"""

from __future__ import annotations

import argparse
import time

import torch
import torch.distributed as dist

import distroml
from bench.steps.epochs_script import note

TENSORS, ELEMENTS = 240, 562_500
STEP_S = 0.01


def main() -> None:
    """Step until the process is ended."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", required=True)
    args = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    count = TENSORS // dist.get_world_size()
    model = torch.nn.ParameterList(torch.rand(ELEMENTS) for _ in range(count))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model:
        parameter.grad = torch.rand(ELEMENTS)
    optimizer.step()
    optimizer.zero_grad()
    for step in distroml.steps(10**9, model=model, optimizer=optimizer):
        with torch.no_grad():
            for parameter, moments in optimizer.state.items():
                for tensor in (parameter, moments["exp_avg"], moments["exp_avg_sq"]):
                    tensor[0] += 1
        time.sleep(STEP_S)
        dist.barrier()
        note(args.stamps, step + 1)


if __name__ == "__main__":
    main()
