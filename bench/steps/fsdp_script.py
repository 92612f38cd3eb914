"""Fine-tunes SmolLM2-135M with FSDP2, protected by ``distroml.steps``, by ``async_save``, or not at all.

The file is submitted on its own, so it imports nothing from ``bench``. Each rank records the start of a step in
``--begins`` and its end in ``--stamps``.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, TOKENS = 100_000, 128


def main() -> None:
    """Train until the process is killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", type=Path, required=True)
    parser.add_argument("--begins", type=Path, required=True)
    parser.add_argument("--saves", type=Path)
    parser.add_argument("--save-every", type=int)
    parser.add_argument("--steps", action="store_true")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    group = dist.new_group(backend="gloo")
    model: Any = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.train().model.layers, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
    first = _resume(args.saves, model, optimizer) if args.saves else 0
    numbers: Iterable[int] = range(first, STEPS)
    if args.steps:
        import distroml

        numbers = distroml.steps(first, STEPS, model=model, optimizer=optimizer)
    saving: Any = None
    for step in numbers:
        _note(args.begins, step + 1)
        tokens = torch.randint(40_000, (1, TOKENS), generator=torch.Generator().manual_seed(step))
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if args.saves and (step + 1) % args.save_every == 0:
            if saving:
                saving.result()
            folder = args.saves / str(step + 1)
            saving = dcp.async_save(
                _state(model, optimizer), checkpoint_id=folder, process_group=group
            )
        _note(args.stamps, step + 1)


def _state(model: Any, optimizer: Any) -> dict[str, Any]:
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def _resume(saves: Path, model: Any, optimizer: Any) -> int:
    step = max((int(path.parent.name) for path in saves.glob("*/.metadata")), default=0)
    if step:
        dcp.load(state := _state(model, optimizer), checkpoint_id=saves / str(step))
        set_state_dict(
            model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
    return step


def _note(path: Path, step: int) -> None:
    with path.open("a") as file:
        file.write(f"[{dist.get_rank()}, {os.getpid()}, {step}, {time.monotonic()}]\n")


if __name__ == "__main__":
    main()
