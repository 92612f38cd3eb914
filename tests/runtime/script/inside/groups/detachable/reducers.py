"""Trains with DDP on a detachable group in several ways. Prints how many futures of each went through another thread."""

import json

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.utils.checkpoint import checkpoint

from distroml.runtime.script.inside.groups import hooks as group_hooks
from distroml.runtime.script.inside.groups.detachable import work
from distroml.runtime.script.inside.groups.detachable.link import link


class Model(nn.Module):
    def __init__(self, *, checkpoints):
        super().__init__()
        self.first, self.last, self.checkpoints = (
            nn.Linear(600, 600),
            nn.Linear(600, 600),
            checkpoints,
        )

    def forward(self, batch):
        if self.checkpoints:  # the last bucket is then summed in an inner pass
            return self.last(checkpoint(self.first, batch.requires_grad_(), use_reentrant=True))
        return self.last(self.first(batch))


def train(*, checkpoints=False, hook=None, **options):
    plain, wrapped = (Model(checkpoints=checkpoints) for _ in range(2))
    wrapped.load_state_dict(plain.state_dict())
    model = nn.parallel.DistributedDataParallel(wrapped, bucket_cap_mb=1, **options)
    if hook:
        model.register_comm_hook(None, hook)
    hops.clear()
    for _ in range(3):
        for each in (plain, model):
            each(torch.ones(2, 600)).sum().backward()
    assert torch.equal(plain.first.weight.grad, wrapped.first.weight.grad)
    return len(hops)


def waiting_hook(state, bucket):
    (future := allreduce_hook(state, bucket)).wait()
    return future


if __name__ == "__main__":
    group_hooks.install(link.make_group)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    link.is_recording, link.on_error = False, lambda error: False
    hops, later = [], work._later
    work._later = lambda *arguments: hops.append(1) or later(*arguments)
    ways = {
        "plain": {},
        "unused": {"find_unused_parameters": True},
        "checkpointed": {"checkpoints": True},
        "static": {"static_graph": True},
        "hooked": {"hook": waiting_hook},
    }
    print(json.dumps({name: train(**options) for name, options in ways.items()}))
