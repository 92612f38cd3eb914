"""``python -m ... FOLDER LAYOUT...`` trains a model in each layout on four ranks.

It keeps the state in ``FOLDER/LAYOUT``, and what the framework itself gathers in ``FOLDER/LAYOUT.pt``.
"""

import importlib
import os
import sys
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard

from tests.runtime.checkpoint.kept.states import keep, state_of

RANKS = 4


class Network(nn.Module):
    """A model with tied weights, buffers, and sizes that leave some ranks a short shard or none."""

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(5, 5), nn.Linear(5, 5)
        self.up, self.down = nn.Linear(5, 14), nn.Linear(14, 5)
        self.norm, self.head = nn.BatchNorm1d(5), nn.Linear(5, 1)
        self.last.weight = self.first.weight
        nn.init.ones_(self.down.bias)  # equal shards are still shards
        self.register_buffer("scale", torch.ones(5), persistent=False)

    def forward(self, batch):
        return self.head(self.norm(self.last(self.down(self.up(self.first(batch))))) * self.scale)


def trained(model):
    optimizer = torch.optim.Adam(model.parameters(), 0.1, foreach=False)
    model(torch.randn(4, 5)).square().mean().backward()
    optimizer.step()
    return model, optimizer


def gathered(model, optimizer):
    items = model.state_dict().items()
    whole = {
        key: value.full_tensor() if isinstance(value, DTensor) else value for key, value in items
    }
    return model, optimizer, whole


def mesh_of(*shape):
    return init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner")[: len(shape)])


def fsdp2(*shape):
    model, mesh = Network(), mesh_of(*shape)
    model.up = checkpoint_wrapper(model.up)
    fully_shard(model.up, mesh=mesh)
    return gathered(*trained(fully_shard(model, mesh=mesh)))


def tensor_parallel(mesh):
    return parallelize_module(Network(), mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})


def fsdp2_and_tensor_parallel():
    mesh = mesh_of(2, 2)
    return gathered(*trained(fully_shard(tensor_parallel(mesh["inner"]), mesh=mesh["outer"])))


def placed_by_hand():
    model, mesh = tensor_parallel(mesh_of(RANKS)), mesh_of(2, 2)
    for name, placements in {
        "tiles": [Shard(1), Shard(0)],
        "twice": [Shard(0), Shard(0)],
        "packed": [Shard(1), _StridedShard(0, split_factor=2)],
    }.items():
        model.register_buffer(name, distribute_tensor(torch.randn(12, 7), mesh, placements))
    return gathered(model, None)


def fsdp1(**options):
    model = Network()
    wrap = partial(FullyShardedDataParallel, device_id=torch.device("cpu"), **options)
    model.up = wrap(checkpoint_wrapper(model.up))
    return gathered(*trained(wrap(model)))


def zero3():
    import deepspeed

    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None  # takes minutes
    deepspeed.init_distributed("gloo")
    model = Network()
    config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": 3}}
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    engine, optimizer, _, _ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    engine.backward(engine(torch.randn(4, 5)).square().mean())
    engine.step()
    with deepspeed.zero.GatheredParameters([*model.parameters()]):
        whole = {key: value.clone() for key, value in model.state_dict().items()}
    return engine, optimizer, whole


LAYOUTS = {
    "fsdp2": partial(fsdp2, RANKS),
    "hsdp": partial(fsdp2, 2, 2),
    "fsdp2-and-tp": fsdp2_and_tensor_parallel,
    "by-hand": placed_by_hand,
    "fsdp1": fsdp1,
    "fsdp1-original": partial(fsdp1, use_orig_params=True),
    "fsdp1-unsharded": partial(fsdp1, sharding_strategy=ShardingStrategy.NO_SHARD),
    "zero3": zero3,
}


def run(rank, folder, names):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(RANKS))
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=RANKS)
    for name in names:
        torch.manual_seed(0)
        model, optimizer, whole = LAYOUTS[name]()
        keep(folder / name, state_of(optimizer, model=model), 1, rank, RANKS)
        if rank == 0:
            torch.save(whole, folder / f"{name}.pt")
    dist.barrier()


if __name__ == "__main__":
    torch.multiprocessing.start_processes(
        run, (Path(sys.argv[1]), sys.argv[2:]), RANKS, start_method="fork"
    )
