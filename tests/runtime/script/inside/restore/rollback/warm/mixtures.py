"""Programs like those of ``habits.py``, each of which trains several kinds of distributed model side by side."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.tensor import parallel
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817

import distroml

sys.path.insert(0, str(Path(__file__).parent))
from uses import RANK, Partly, mesh, net, shapes


def train(models, also=lambda step: 0):
    trainer = shapes.Trainer()
    optimizers = [torch.optim.SGD(model.parameters(), 0.1) for model in models]
    for step, batch in distroml.steps(12, batches=trainer.loader):
        losses = [model(torch.randn(4, 16)).square().mean() for model in models]
        for loss, optimizer in zip(losses, optimizers, strict=True):
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        trainer.train(batch)
        trainer.results.append(([loss.item() for loss in losses], also(step)))
    return trainer


class Lookup(nn.Embedding):
    def forward(self, inputs):
        return super().forward(inputs.argmax(1))


def replicated():
    alone, beside = dist.new_group([1]), dist.new_group(backend="gloo")
    (halved := DDP(net(), process_group=beside)).register_comm_hook(
        beside, default_hooks.fp16_compress_hook
    )
    models = [DDP(Partly(), **{how: True}) for how in ("find_unused_parameters", "static_graph")]

    def exchange(step):
        dist.all_gather_object(texts := [None, None], "x" * step * RANK)
        sending = dist.isend(torch.randn(1), 1 - RANK)
        dist.recv(received := torch.zeros(1), 1 - RANK)
        sending.wait()
        if RANK:
            dist.all_reduce(received, group=alone)
        return texts, received.item()

    trainer = train([*models, halved, DDP(Lookup(16, 4, sparse=True))], also=exchange)
    dist.barrier(dist.new_group(backend="gloo"))
    return trainer


def split():
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    sliced = parallel.parallelize_module(net(), mesh(), plan)
    sharded = fully_shard(nn.Linear(16, 2000), mesh=mesh())
    weights = {} if RANK else nn.Linear(16, 2000).state_dict()
    options = states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    states.set_model_state_dict(sharded, weights, options=options)
    flat = FullyShardedDataParallel(net(), device_id=torch.device("cpu"))

    def save(step):
        if step % 4 == 3:
            dcp.async_save(sharded.state_dict(), checkpoint_id=f"save {step}").result()

    return train([torch.compile(sliced, backend="aot_eager"), sharded, flat], also=save)


def makes_groups():
    def meet(step):
        if step % 4 == 3:
            dist.barrier(group := dist.new_group())
            dist.destroy_process_group(group)

    return train([], also=meet)


if __name__ == "__main__":
    vars(shapes).update({name: value for name, value in globals().items() if callable(value)})
    shapes.main()
