"""Fine-tunes SmolLM2-135M with FSDP2 or DDP, protected by ``distroml.steps``, by ``async_save``, or not at all.

The file is submitted on its own, so it imports nothing from ``bench``. Each rank records the start of a step in
``--begins`` and its end in ``--stamps``. It then waits, or writes a digest of its weights, if the benchmark asks it to.
"""

from __future__ import annotations

import argparse
import hashlib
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
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, TOKENS = 100_000, 128


def main() -> None:
    """Train until the process is killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", type=Path, required=True)
    parser.add_argument("--begins", type=Path)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--tokens", type=int, default=TOKENS)
    parser.add_argument("--ddp", action="store_true")
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--saves", type=Path)
    parser.add_argument("--save-every", type=int)
    parser.add_argument("--steps", action="store_true")
    args = parser.parse_args()
    if args.steps:  # the baseline does without this import
        import distroml
    dist.init_process_group("gloo")
    group = dist.new_group(backend="gloo")
    model = _model(args.model, is_sharded=not args.ddp, is_compiled=args.compile)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
    first = _resume(args.saves, model, optimizer) if args.saves else 0
    numbers: Iterable[int] = range(first, STEPS)
    if args.steps:
        numbers = distroml.steps(first, STEPS, model=model, optimizer=optimizer)
    saving: Any = None
    for step in numbers:
        if args.begins:
            _note(args.begins, step + 1)
        seed = step * dist.get_world_size() + dist.get_rank()
        tokens = torch.randint(
            40_000, (1, args.tokens), generator=torch.Generator().manual_seed(seed)
        )
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        _note(args.stamps, step + 1)
        if os.path.exists(f"{args.stamps}-weights-{step + 1}"):
            Path(f"{args.stamps}-weights-{step + 1}-{dist.get_rank()}").write_text(_digest(model))
        if args.saves and (step + 1) % args.save_every == 0:
            if saving:
                saving.result()
            folder = args.saves / str(step + 1)
            saving = dcp.async_save(
                _state(model, optimizer), checkpoint_id=folder, process_group=group
            )
        while os.path.exists(f"{args.stamps}-pause-{os.getpid()}"):
            time.sleep(0.02)


def _model(name: str, *, is_sharded: bool, is_compiled: bool) -> Any:
    model: Any = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).train()
    model.config.use_cache = False
    if not is_sharded:
        model = DistributedDataParallel(model)
        return torch.compile(model) if is_compiled else model
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for layer in model.model.layers:
        if is_compiled:  # layer by layer, as is usual with FSDP2
            layer.compile()
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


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


def _digest(model: Any) -> str:
    digest = hashlib.sha256()
    for weight in model.parameters():
        local = weight.to_local() if isinstance(weight, DTensor) else weight
        digest.update(local.detach().numpy())
    return digest.hexdigest()


def _note(path: Path, step: int) -> None:
    with path.open("a") as file:
        file.write(f"[{dist.get_rank()}, {os.getpid()}, {step}, {time.monotonic()}]\n")


if __name__ == "__main__":
    main()
