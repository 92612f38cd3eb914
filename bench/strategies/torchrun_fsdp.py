"""The FSDP2 version of ``bench.torchrun_ddp``. A restarted attempt resumes from a DCP checkpoint."""

from __future__ import annotations

import os
from typing import Any

import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from bench.processes import die_with_parent
from bench.torchrun_ddp import ANNOUNCE_EVERY, Training, parse_arguments, tell
from distroml.spec import parse_spec


def shard(model: nn.Module) -> None:
    """Shard a model over all ranks with FSDP2: first each transformer block, then the root."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for unit in (*getattr(model, "blocks", ()), model):
        fully_shard(unit, mesh=mesh)


def main() -> None:
    """Train ``--spec`` on the ranks that torchrun started."""
    arguments = parse_arguments()
    die_with_parent()
    spec = parse_spec(arguments.spec.read_bytes())
    rank, attempt = (int(os.environ[name]) for name in ("RANK", "TORCHELASTIC_RESTART_COUNT"))
    tell(pid=os.getpid(), rank=rank, attempt=attempt)
    dist.init_process_group("gloo")
    training = Training(spec, rank, dist.get_world_size(), shard)
    model, optimizer = training.model, training.optimizer

    def state() -> dict[str, Any]:
        weights, moments = get_state_dict(model, optimizer)
        return {"model_state_dict": weights, "optim_state_dict": moments}

    whole = arguments.checkpoints.glob("*/.metadata")  # DCP writes it last
    if first := max((int(file.parent.name) for file in whole), default=0):
        dcp.load(saved := state(), checkpoint_id=arguments.checkpoints / str(first))
        set_state_dict(model, optimizer, **saved)
    for step in range(first, training.total_steps):
        optimizer.zero_grad(set_to_none=True)
        training.loss(model, step).backward()
        optimizer.step()
        done = step + 1
        if rank == 0 and (step == first or done % ANNOUNCE_EVERY == 0):
            tell(step=done, attempt=attempt)
        if done % spec.checkpointing.every_n_steps == 0:
            dcp.save(state(), checkpoint_id=arguments.checkpoints / str(done))


if __name__ == "__main__":
    main()
