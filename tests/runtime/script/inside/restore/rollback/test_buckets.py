"""DDP divides a gradient that lies in its bucket, and multiplies any other. On three ranks these round differently."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.state.inventory import Inventory
from tests.runtime.script.inside.restore.rollback.ranks import blobs_of


class OneOfThree(dist.ProcessGroup):
    """Rank 0 of three, of which the others add nothing."""

    def __init__(self):
        super().__init__(0, 3)

    def allreduce(self, tensors, options):
        (future := torch.futures.Future()).set_result(tensors)
        return torch._C._distributed_c10d._create_work_from_future(future)

    broadcast = allreduce

    def getBackendName(self):  # noqa: N802
        return "one of three"


def wrap(layers, **options):
    options |= {"gradient_as_bucket_view": True, "init_sync": False}
    return DistributedDataParallel(layers, process_group=OneOfThree(), **options)


def clear_in_place(model):
    model.zero_grad(set_to_none=False)


def replace_some(model):
    clear_in_place(model)
    model.module[0].weight.grad = torch.zeros_like(model.module[0].weight)


def drop_some(model):
    clear_in_place(model)
    model.module[2].zero_grad()


class Script:
    def __init__(self, clear, **options):
        torch.manual_seed(0)
        layers = nn.Sequential(nn.Conv2d(3, 8, 3), nn.Flatten(), nn.Linear(32, 9))
        layers.to(memory_format=torch.channels_last)
        self.model = wrap(layers, **options)
        self.optimizer, self.clear = torch.optim.SGD(layers.parameters(), 0.1), clear
        self.state = State(Inventory([self.model], [self.optimizer]))

    def train(self, steps):
        for _ in range(steps):
            self.model(torch.rand(4, 3, 4, 4)).square().mean().backward()
            gradients = [weight.grad.tolist() for weight in self.model.parameters()]
            self.optimizer.step()
            self.clear(self.model)
        return gradients


@pytest.mark.parametrize("clear", [clear_in_place, replace_some, drop_some])
@pytest.mark.parametrize("unused", [False, True])
@pytest.mark.parametrize("done", [1, 3])
@pytest.mark.parametrize("process", ["restarted", "rehearsed", "idle", "survivor"])
def test_the_step_after_a_restore_has_the_gradients_of_the_lost_process(
    clear, unused, done, process
):
    lost = Script(clear, find_unused_parameters=unused)
    lost.train(done)
    blobs, expected = blobs_of(lost.state), lost.train(1)
    new = lost if process == "survivor" else Script(clear, find_unused_parameters=unused)
    if process == "rehearsed":
        new.train(2)
    if process != "restarted":
        new.state.settle_buckets(lost.state.bucket_orders())
    new.state.restore(b"outline", blobs.get)
    assert new.train(1) == expected


def test_sparse_gradients_have_no_bucket_and_are_restored_beside_those_that_have():
    layers = nn.Sequential(nn.Embedding(5, 4, sparse=True), nn.Linear(4, 4))
    state = State(Inventory([wrap(layers)], []))
    layers[1].weight.grad = torch.ones(4, 4)
    blobs = blobs_of(state)
    layers.zero_grad()
    state.restore(b"outline", blobs.get)
    assert layers[1].weight.grad.unique().tolist() == [1]
