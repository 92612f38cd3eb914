"""What ``train.py`` does beside training, by the name of a feature."""

from __future__ import annotations

import copy
import importlib
import inspect
import itertools
import sys
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside import controller, log
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.restore.replay import member
from distroml.runtime.script.inside.restore.replay.collectives import journal
from distroml.runtime.script.inside.restore.replay.recovery.holdings import Holdings
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.script.inside.state.alone import without_collectives
from tests.runtime.script.inside.restore.replay.traps import trap

LONG_STEP = 3
_hidden = {"scale": itertools.count(1), "updates": itertools.count(1)}
"""State that nobody is told of."""
_import_has_begun = threading.Event()


def before_meeting(features: Collection[str]) -> None:
    """Have the member's thread of a new process get stuck, or end, where it would receive the state."""

    def exchange(call: Callable[..., None], *arguments: object) -> None:
        if session.loop is None or session.loop.is_joining:
            if "thread_exits" in features:
                sys.exit("a module has called exit")
            _import_has_begun.wait()
            importlib.import_module("trains_on_import")
        call(*arguments)

    if {"thread_exits", "thread_imports", "thread_hangs"} & set(features):
        member.LOOK_S = member.IMPORT_LOCK_LIMIT_S = member.FLUSH_TIMEOUT_S = 0.05
        member.ORDER_TIMEOUT_S = 0.5
        IN_PLACE.steer(Holdings, "exchange", exchange)
    if "stays_behind" in features:
        member.CATCH_UP_LIMIT_S = 0.05
    if "other_version" in features:
        IN_PLACE.steer(Holdings, "standing", _as_after_an_installation)


def _as_after_an_installation(
    standing: Callable[..., Any], holdings: Holdings, **named: Any
) -> Any:
    return msgspec.structs.replace(standing(holdings, **named), format=1 + named["is_new"])


def after_meeting(features: Collection[str]) -> None:
    if "stays_behind" in features and session.is_behind:
        threading.Event().wait()
    if "covered" in features and controller.recovery.is_active and dist.get_rank() == 0:
        with suppress(DistroMLError), without_collectives():
            dist.barrier()
    if "thread_hangs" in features and session.is_behind:
        sys.stdout = SimpleNamespace(flush=threading.Event().wait)
        controller.fall_back(Obstacle("the new process gives up"))
    if "thread_imports" in features and session.is_behind:
        Path("trains_on_import.py").write_text(
            f"import {__name__} as it; it._import_has_begun.set(); it.dist.barrier()"
        )
        sys.path.append(str(Path.cwd()))
        importlib.import_module("trains_on_import")


def before_training(features: Collection[str], wrapped: DistributedDataParallel) -> None:
    if "long_opening" in features or "long_step" in features:
        journal.MAX_KEPT_RESULTS = 40
    if "long_opening" in features:
        _many_barriers()
    if "covered" in features and dist.get_rank() == 0:
        copy.deepcopy(wrapped)
    if "hook" in features:
        wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if "one_rank_only" in features and dist.get_rank() == 1:
        controller.fall_back(Obstacle("this rank has something that the others lack"))
    if "untried" in features:
        controller.fall_back(Obstacle("this version was not tried"))


def before_top(features: Collection[str], step: int) -> None:
    if "late_rank_0" in features and (dist.get_rank(), step) == (0, LONG_STEP):
        while not session.has_recovered:  # the test's own limit ends this
            time.sleep(0.005)


def after_top(features: Collection[str], step: int) -> None:
    if "late_rank_0" in features:
        session.member._worker.report()
        trap(f"reported {step}")


def loss_scale(features: Collection[str]) -> float:
    return next(_hidden["scale"]) if "hidden_now" in features else 1


def after_update(
    features: Collection[str],
    step: int,
    model: nn.Module,
    loss: Tensor,
    pairs: Sequence[dist.ProcessGroup],
) -> object:
    """What all ranks log."""
    if "hidden_later" in features and next(_hidden["updates"]) == 8:
        model.last.bias.data.mul_(2)
    if "saves" in features and step == 7 and dist.get_rank() == 0:
        log.rank().has_saved, log.rank().keep_saves = lambda: True, lambda: print("keeps a save")
    if "average" in features:
        model.frozen.weight.data.lerp_(model.middle.weight.data, 0.1)
    if "pruning" in features and step % 2:
        model.middle.weight.data.mul_(0.5)
    if "long_step" in features and step == LONG_STEP:
        _many_barriers()
        trap("long step")
    for rank, pair in enumerate(pairs):
        if dist.get_rank() in (rank, rank + 1):
            trap(f"pair {rank} of {step}")
            dist.all_reduce(loss, group=pair)
    for name in sorted(UNCOVERED.keys() & features):
        if step >= LONG_STEP:
            UNCOVERED[name](loss)
    if "one_rank_only" in features and controller.recovery.is_active:
        controller.recovery.decide(step)
    if "covered" in features:
        with torch.inference_mode(step == 0):
            return _covered(loss)
    dist.all_reduce(loss, dist.ReduceOp.MAX)
    return loss.item()


def _many_barriers() -> None:
    for _ in range(50):
        dist.barrier()


def _covered(loss: Tensor) -> object:
    """Each kind of collective, with tensors that fit into a header, into one slot, and into neither."""
    rank, size, found = dist.get_rank(), dist.get_world_size(), []
    for length in (0, 3, 5_000, 300_001):
        own = (
            torch.arange(length, device=loss.device) % 7 * (1000 * loss).round().clamp(max=99)
        ).float()
        total, largest, reduced, sent = own.clone(), own.long(), own.clone(), own.clone()
        work = dist.all_reduce(total, async_op=True)
        dist.all_reduce(largest, dist.ReduceOp.MAX)
        work.wait()
        dist.broadcast(sent, size - 1)
        dist.reduce(reduced, 0)
        dist.broadcast(reduced, 0)
        rows, joined = [torch.empty_like(own) for _ in range(size)], own.repeat(size)
        dist.all_gather(rows, own)
        getattr(dist, "all_gather_single", dist.all_gather_into_tensor)(joined, own)
        dist.gather(own, [torch.empty_like(own) for _ in rows] if rank == 0 else None)
        found += [
            one.double().cumsum(0).sum().item()
            for one in (total, largest, sent, reduced, joined, *rows)
        ]
    objects = [None] * size
    dist.all_gather_object(objects, {"rank": "x" * 30_000 * rank})
    dist.gather_object(loss, [None] * size if rank == 0 else None)
    dist.scatter_object_list(share := [None], objects if rank == 1 else None, src=1)
    assert share == [objects[rank]]
    dist.monitored_barrier()
    return found, [len(one["rank"]) for one in objects]


def _messages(loss: Tensor) -> None:
    if dist.get_rank() == 0:
        dist.send(loss, 1)
    else:
        assert dist.recv(loss) == 0


def _ring(loss: Tensor) -> None:
    other, received = 1 - dist.get_rank(), torch.empty_like(loss)
    messages = [dist.P2POp(dist.isend, loss, other), dist.P2POp(dist.irecv, received, other)]
    for work in dist.batch_isend_irecv(messages):
        work.wait()
    loss += received


def _functional(loss: Tensor) -> None:
    gather = getattr(functional, "all_gather_single", functional.all_gather_tensor)
    gathered = gather(loss.view(1), 0, dist.group.WORLD)
    loss += gathered.sum() + functional.all_reduce(loss, "sum", dist.group.WORLD)


def _coalesced(loss: Tensor) -> None:
    with dist._coalescing_manager():
        dist.all_reduce(loss)


def _fsdp(loss: Tensor) -> None:
    layer = fully_shard(nn.Linear(4, 4))
    layer(loss.expand(4)).sum().backward()
    loss += layer.weight.grad.full_tensor().sum()


_reduce_scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
UNCOVERED = {
    "fsdp": _fsdp,
    "messages": _messages,
    "ring": _ring,
    "functional": _functional,
    "coalesced": _coalesced,
    "reduce_scatter": lambda loss: _reduce_scatter(loss.view(1), loss.repeat(2)),
    "all_to_all": lambda loss: dist.all_to_all_single(loss.repeat(2), loss.repeat(2)),
    "sparse": lambda loss: dist.all_reduce(torch.eye(2).to_sparse()),
}
if "weights_only" in inspect.signature(dist.all_gather_object).parameters:
    UNCOVERED["weights_only"] = lambda loss: dist.all_gather_object(
        [None] * 2, loss, weights_only=True
    )
