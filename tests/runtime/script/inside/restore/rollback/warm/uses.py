"""One program with many uses of process groups, each of which notes what it has computed.

All run before the loop, where collectives are recorded, and again once the rank would wait after a failure.
"""

import copy
import faulthandler
import hashlib
import multiprocessing
import os
import pickle
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.tensor import parallel
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817

import distroml

sys.path.insert(0, str(Path(__file__).parents[3] / "fronts/loops"))
import shapes

RANK = int(os.environ["RANK"])
OTHER = 1 - RANK
USES, LAST_USES = [], []
"""The last ones end a rank's recording, or its readiness to stay."""


def use(function):
    USES.append(function)
    return function


def last_use(function):
    LAST_USES.append(function)
    return function


def net():
    return nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16))


def train(model, optimizer=None, inputs=lambda: torch.randn(4, 16)):
    optimizer, losses = optimizer or torch.optim.SGD(model.parameters(), 0.1), []
    for _ in range(4):
        (loss := model(inputs()).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


def mesh():
    return dist.DeviceMesh.from_group(dist.group.WORLD, "cpu")


class Partly(nn.Module):
    def __init__(self):
        super().__init__()
        self.used, self.unused = net(), net()

    def forward(self, inputs):
        return self.used(inputs)


@use
def unused_parameters():
    return [
        train(DDP(Partly(), **{how: True})) for how in ("find_unused_parameters", "static_graph")
    ]


@use
def sparse_gradients():
    return train(DDP(nn.Embedding(9, 4, sparse=True)), inputs=lambda: torch.randint(9, (4,)))


@use
def half_gradients():
    (model := DDP(net())).register_comm_hook(None, default_hooks.fp16_compress_hook)
    return train(model)


@use
def uneven_inputs():
    with (model := DDP(net())).join():
        return [train(model) for _ in range(1 + RANK)]


@use
def copies():
    model = DDP(net())
    return train(copy.deepcopy(model)), train(pickle.loads(pickle.dumps(model)))


@use
def sharded_optimizer():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DDP(net())
    losses = train(
        model, optimizer := ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
    )
    optimizer.consolidate_state_dict()
    return losses


@use
def with_autograd():
    from torch.distributed.nn import functional as differentiable

    inputs = torch.randn(4, requires_grad=True)
    gathered = torch.cat(differentiable.all_gather(differentiable.all_reduce(inputs) * inputs))
    differentiable.broadcast(gathered, 0).square().sum().backward()
    return inputs.grad


@use
def objects():
    gathered, sent, scattered = [None, None], [{"rank": RANK}], [None]
    dist.all_gather_object(gathered, "x" * RANK)
    dist.broadcast_object_list(sent, 1)
    dist.scatter_object_list(scattered, None if RANK else [1, "2"])
    dist.gather_object(RANK, None if RANK else gathered)
    (dist.recv_object_list if RANK else dist.send_object_list)(sent, OTHER)
    return gathered, sent, scattered


@use
def handles():
    received, total = torch.zeros(3), torch.randn(3)
    sending, receiving = dist.isend(torch.randn(3), OTHER), dist.irecv(received, OTHER)
    waited = sending.wait(), receiving.wait(timedelta(seconds=60))
    summing = dist.all_reduce(total, async_op=True)
    while not summing.is_completed():
        time.sleep(0.01)
    summing.synchronize()
    dist.monitored_barrier()
    dist.barrier(async_op=True).get_future().wait()
    return received, waited, receiving._source_rank(), summing.result(), summing.get_future().wait()


@use
def methods():
    group, total = dist.group.WORLD, torch.randn(3)
    group.allreduce(total).wait()
    group.broadcast(total, root=1).wait()
    with dist._coalescing_manager():
        dist.all_reduce(total)
    with torch.inference_mode():
        dist.reduce(most := torch.randn(2), 0, dist.ReduceOp.MAX)
        dist.all_to_all_single(swapped := torch.empty(2), torch.randn(2))
    names = group.name(), group.group_name, group.group_desc, dist.get_backend_config()
    return total, most * OTHER, swapped, names, group._get_sequence_number_for_group() > 0


@use
def unwaited_result():
    dist.all_reduce(pending := functional.all_reduce(torch.randn(3), "sum", dist.group.WORLD) + 0)
    gathered = functional.all_gather_tensor(pending, 0, dist.group.WORLD)
    dist.all_gather(parts := [torch.empty(6), torch.empty(6)], gathered)
    return parts


@use
def pipeline():
    from torch.distributed import pipelining

    stage = pipelining.PipelineStage(model := net(), RANK, 2, torch.device("cpu"))
    schedule = pipelining.ScheduleGPipe(stage, 2, loss_fn=nn.functional.mse_loss)
    schedule.step(target=torch.randn(4, 16)) if RANK else schedule.step(torch.randn(4, 16))
    return model[0].weight.grad


@use
def first_fsdp():
    from torch.distributed.fsdp import FullyShardedDataParallel

    return train(FullyShardedDataParallel(net(), device_id=torch.device("cpu")))


@use
def loads_from_rank_0_and_saves():
    from torch.distributed.fsdp import fully_shard

    model, weights = fully_shard(net(), mesh=mesh()), {} if RANK else net().state_dict()
    options = states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    states.set_model_state_dict(model, weights, options=options)
    losses = train(model)
    dcp.async_save(model.state_dict(), checkpoint_id="save").result()
    dcp.load(model.state_dict(), checkpoint_id="save")
    return losses, train(model)


def compiled(function, **options):
    """Return the compiled function, and a list that gets the size of each of its graphs."""
    torch.compiler.reset()
    sizes = []

    def backend(graph, inputs):
        sizes.append(len(graph.graph.nodes))
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    return torch.compile(function, backend=backend, **options), sizes


@use
def whole_graph():
    def step(inputs, group):
        dist.all_reduce(inputs := inputs * dist.get_world_size(group), group=group)
        dist.all_reduce(inputs)
        return functional.all_gather_tensor(inputs + group.rank(), 0, group) + 1

    function, sizes = compiled(step, fullgraph=True)
    return function(torch.randn(3), dist.group.WORLD), sizes


@use
def broken_graph():
    def step(inputs):
        dist.all_reduce(inputs := inputs * 2, async_op=True).wait()
        dist.barrier()
        return inputs + 1

    function, sizes = compiled(step)
    return [function(torch.randn(3)) for _ in range(3)], sizes


@use
def compiled_ddp():
    model, sizes = compiled(DDP(nn.Sequential(net(), nn.BatchNorm1d(16))))
    return train(model), sizes


@use
def compiled_tensor_parallelism():
    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    model, sizes = compiled(parallel.parallelize_module(net(), mesh(), plan), fullgraph=True)
    return train(model), sizes


@use
def callback_that_waits():
    def summed(tensor):
        return dist.all_reduce(tensor, async_op=True).get_future()

    def hook(_, bucket):
        return summed(bucket.buffer()).then(lambda first: summed(first.value()[0]).wait()[0] / 4)

    (model := DDP(net())).register_comm_hook(None, hook)
    return train(model)


@last_use
def forked_child():
    kept = []

    def child():
        kept.append(dist.group.WORLD)  # its threads are not here, so it cannot be freed
        dist.destroy_process_group()
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        dist.all_reduce(torch.ones(1), async_op=True).get_future().wait()

    (process := multiprocessing.get_context("fork").Process(target=child, daemon=True)).start()
    process.join(30)
    return process.exitcode


@last_use
def other_groups():
    groups, total = [dist.new_group([1]), dist.new_group(backend="gloo")], torch.randn(3)
    for group in groups[OTHER:]:
        dist.all_reduce(total, group=group)
        dist.destroy_process_group(group)
    return total


@last_use
def native_hook():
    (model := DDP(net()))._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    return train(model)


@last_use
def low_rank_gradients():
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    (model := DDP(net())).register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return train(model)


@last_use
def any_source():
    return dist.recv(torch.zeros(1)) if RANK else dist.send(torch.ones(1), 1)


def second_world():
    dist.destroy_process_group()
    store = dist.FileStore(f"{os.environ['NOTES']} store", 2)
    dist.init_process_group("gloo", store=store, rank=RANK, world_size=2)
    return train(DDP(net()))


def run(when, functions):
    for function in functions:
        faulthandler.dump_traceback_later(120, exit=True)
        torch.manual_seed(RANK)
        try:
            result = hashlib.sha256(repr(function()).encode()).hexdigest()[:8]
        except Exception as error:
            result = f"fails with {error!r:.200}"
        shapes.note(f"{function.__name__} {when}: {result}")
    faulthandler.cancel_dump_traceback_later()


def is_armed():
    module = sys.modules.get("distroml.runtime.script.inside.groups.detachable.link")
    is_ours = "DISTROML_REHEARSE_AFTER" in os.environ
    dist.all_reduce(waiting := torch.tensor(int(is_ours and module.link.on_error is None)))
    return not waiting


def main():
    torch.set_printoptions(precision=10)
    dist.init_process_group("gloo")
    run("in the setup", USES)
    trainer = shapes.Trainer()
    for _, batch in distroml.steps(600, batches=trainer.loader):
        trainer.train(batch)
        if is_armed():
            run("in a step", USES + LAST_USES)
            break
        time.sleep(0.1)
    run("at the end", [second_world])
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
