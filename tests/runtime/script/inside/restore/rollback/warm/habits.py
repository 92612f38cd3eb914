"""Programs like those of ``loops/shapes.py``, with habits that matter when no process restarts."""

import os
import socket
import sys
import sysconfig
import types
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import distroml
from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.restore.rollback.arenas import arena, keepers
from distroml.runtime.script.inside.restore.rollback.warm.rejoined import Rejoined

sys.path.insert(0, str(Path(__file__).parents[3] / "fronts/loops"))
import shapes

END, WIDTH = 14, 200
"""A square layer of this width is too large for a recording."""
CACHES = """
import functools, torch, torch.distributed as dist

@functools.cache
def total(count):
    dist.all_reduce(ranks := torch.full((count,), dist.get_rank() + 1.0))
    return ranks.mean()

calls = []
"""


def installed():
    """Return a module whose state no snapshot has."""
    module = sys.modules["caches"] = types.ModuleType("caches")
    module.__file__ = os.path.join(sysconfig.get_path("purelib"), "caches.py")
    exec(CACHES, vars(module))
    return module


def wide(_):
    return nn.Sequential(
        nn.Linear(4, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1)
    )


def wide_ddp(model):
    return nn.parallel.DistributedDataParallel(wide(model))


def loop(trainer, factor=lambda step: 1):
    for step, batch in distroml.steps(END, batches=trainer.loader):
        (trainer.loss(batch) * factor(step)).backward()
        trainer.update()
    return trainer


def sharded(mesh=None, loop=loop):
    from torch.distributed.fsdp import fully_shard

    def wrap(model):
        torch.manual_seed(0)
        model = wide(model)
        for part in (model[0], model[1], model):
            fully_shard(part, mesh=mesh)
        return model

    trainer = loop(shapes.Trainer(wrap))
    weights = [weight.full_tensor().sum().item() for weight in trainer.model.parameters()]
    trainer.model, trainer.results = nn.Module(), weights
    return trainer


def hybrid():
    names = "replicate", "shard"
    return sharded(dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=names))


def accumulates_without_resharding():
    """The kill comes between two micro-batches, when FSDP2 holds whole weights and gradients."""

    def accumulate(trainer):
        for step, batch in distroml.steps(END, batches=trainer.loader):
            for is_last in (False, True):
                trainer.model.set_requires_gradient_sync(is_last)
                trainer.model.set_reshard_after_backward(is_last)
                trainer.loss(batch).backward()
                shapes.may_die("step", step)
            trainer.update()
        return trainer

    return sharded(loop=accumulate)


def dies_in_backward_of_a_static_graph():
    trainer = shapes.Trainer(partial(nn.parallel.DistributedDataParallel, static_graph=True))
    trainer.model.module[0].weight.register_hook(lambda _: shapes.may_die("step", trainer.step))
    return loop(trainer)


def prints_and_writes():
    """Each rank starts with weights of its own, and copies those of rank 0 to a second model."""
    trainer = shapes.Trainer(wide_ddp)
    average = wide(None)
    average.load_state_dict(trainer.model.module.state_dict())
    with open(f"log {dist.get_rank()}", "a") as log:
        for step, batch in distroml.steps(END, batches=trainer.loader):
            loss = trainer.train(batch) + average(batch[0]).mean()
            dist.all_reduce(loss := loss.detach())
            print(f"step {step}: {loss.item()}", file=log, flush=True)
            if dist.get_rank() == 0:
                print(f"step {step}: {loss.item()}", flush=True)
                Path(f"loss {step}").write_text(str(loss.item()))
    return trainer


def keeps_initial_weights():
    trainer = shapes.Trainer(wide_ddp)
    anchor = trainer.model.module[1].weight.detach().clone()
    return loop(trainer, lambda _: 1 + anchor.mean())


def keeps_unjournaled_weights():
    from distroml.runtime.script.inside.restore.replay import channel

    channel.MAX_KEPT_WEIGHTS_BYTES = 0
    return keeps_initial_weights()


def keeps_equal_initial_weights():
    torch.manual_seed(0)
    return keeps_initial_weights()


def keeps_initial_norm():
    trainer = shapes.Trainer(wide_ddp)
    norm = trainer.model.module[1].weight.norm().item()
    return loop(trainer, lambda _: norm)


def caches_a_large_sum():
    library = installed()
    return loop(shapes.Trainer(), lambda _: library.total(WIDTH**2))


def caches_a_small_sum():
    library = installed()
    return loop(shapes.Trainer(), lambda _: library.total(2))


def fails_after_a_discarded_step():
    """A library notices that its steps are not numbered in a row."""
    seen = installed().calls

    def factor(step):
        last, sys.modules["caches"].calls = sys.modules["caches"].calls or [step - 1], [step]
        assert step == last[0] + 1, "steps must follow each other"
        return 1 + len(seen)

    return loop(shapes.Trainer(), factor)


def damages_its_snapshot():
    """A rehearsal flips a bit of the first weight and its moments in the snapshot, once it has become a rank."""
    trainer = shapes.Trainer()
    if rehearsal.is_rehearsing():
        size = next(trainer.model.parameters()).nbytes
        MEMORY.steer(Rejoined, "recover", lambda recover, *given: (damage(size), recover(*given)))
    return loop(trainer, lambda _: 1)


def damage(size):
    directory = Path(os.environ["DISTROML_PROGRAM"], "../../keeping/memory")
    for each in map(arena.Arena, keepers.ask(directory, 0)[1]):
        for digest in each.held:
            if len(each.buffer(digest)) == size:
                each.buffer(digest)[0] ^= 1


def reports_to_a_service():
    def factor(step):
        with socket.create_connection(("127.0.0.1", int(os.environ["SERVICE"]))) as connection:
            connection.sendall(f"{dist.get_rank()} {step}".encode())
        return 1

    return loop(shapes.Trainer(), factor)


def compiled():
    """A rehearsal finds its rank's code in Inductor's cache, which then looks at the backend of each group."""
    trainer, double = shapes.Trainer(), torch.compile(lambda inputs: inputs * 2)
    for _, (inputs, targets) in distroml.steps(END, batches=trainer.loader):
        trainer.train((double(inputs), targets))
    return trainer


def fails_in_a_rehearsal():
    """Its traceback keeps the loop alive until the interpreter shuts down."""
    trainer = shapes.Trainer()
    steps = distroml.steps(END, batches=trainer.loader)
    for _, batch in steps:
        assert not rehearsal.is_rehearsing()
        trainer.train(batch)
    return trainer


def has_a_bug():
    return loop(shapes.Trainer(), lambda step: 1 / (dist.get_rank() == 0 or step < 9))


if __name__ == "__main__":
    vars(shapes).update({name: value for name, value in globals().items() if callable(value)})
    shapes.main()
