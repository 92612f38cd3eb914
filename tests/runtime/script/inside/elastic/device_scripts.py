"""More ``scripts``, which run on a rank's stand-in for a GPU if there is one, and else on the CPU."""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import distroml
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.training.communication.backends import nccl, shared_memory
from distroml.runtime.training.gradients import buckets
from distroml.runtime.training.gradients.reduction import OrderedSum
from tests.runtime.script.inside.elastic.scripts import STEPS, passing, rank_now, springs
from tests.standin.counting import NO_WAITS

ROOT = Path(__file__).parents[5]
WIDTH = 256
TIMEOUT_S = 30.0
ELASTIC = "distroml.runtime.script.inside.elastic"


def _prepare() -> torch.device:
    """The device, which is not made the current one; a small model gets the many buckets of a large one."""
    buckets.BUCKET_BYTES = buckets.FIRST_BUCKET_BYTES = 4 * WIDTH * (WIDTH + 1)
    torch.manual_seed(rank_now())
    has_gpu = torch.accelerator.is_available()
    return (
        torch.device("standin", int(os.environ["LOCAL_RANK"])) if has_gpu else torch.device("cpu")
    )


def _layers(count: int) -> nn.Sequential:
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(count)))


def _inputs(step: int) -> Tensor:
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(10 * step + rank_now()))


def _digest(tensors: Iterable[Tensor]) -> str:
    assert all(tensor.isfinite().all() for tensor in tensors)
    return hashlib.sha256(
        b"".join(tensor.cpu().numpy().tobytes() for tensor in tensors)
    ).hexdigest()


def irregular(options: str = "{}", total: str = str(STEPS)) -> Any:
    """No backward pass is quite as in the step before; gradients last from one step to the next."""
    device = _prepare()
    body, rare, norm = _layers(4), _layers(1), nn.BatchNorm1d(WIDTH)
    model = nn.ModuleList([body, rare, norm]).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    run = distroml.elastic(model, optimizer, **json.loads(options))
    for step in run.steps(int(total)):
        passing(f"start {step}")
        if step != 3:
            optimizer.zero_grad(set_to_none=step % 2 == 0)
        for last in (False, True):
            early = body[0](_inputs(step).to(device))
            early.register_hook(lambda _, step=step: _within_backward(step))
            if (step, run.rank) == (2, 1):  # after it was sent
                early.register_hook(lambda _: _halve(body[3].weight.grad))
            hidden = checkpoint(body[1], early, use_reentrant=True) if step == 4 else body[1](early)
            if step in (1, 3) and run.rank == 0:
                hidden = rare(hidden)
            with nullcontext() if last or step == 5 else run.no_sync():
                body[2:](norm(hidden)).square().mean().backward()
        assert all(parameter.grad.isfinite().all() for parameter in body.parameters()), (
            "NCCL's garbage"
        )
        optimizer.step()
        passing(f"end {step}")
    return _digest(model.state_dict().values())


def apart(options: str = "{}") -> Any:
    """Run ``irregular`` as on several hosts."""
    patch.object(shared_memory, "_make", return_value=None).start()
    return irregular(options)


def overlapping() -> Any:
    """Return for each step how many sums have ended while the first layer still waits for its gradient."""
    _prepare()
    patch.object(shared_memory, "_make", return_value=None).start()
    model, reduce, sums, early = _layers(4), OrderedSum.reduce, [], []
    patch.object(OrderedSum, "reduce", lambda *given: sums.append(reduce(*given))).start()
    run = distroml.elastic(model, torch.optim.SGD(model.parameters()))

    def await_sums(_: Tensor) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while early and len(sums) < 3 and time.monotonic() < deadline_s:
            time.sleep(0.001)
        early.append(len(sums))

    for step in run.steps(3):
        sums.clear()
        hidden = model[0](_inputs(step))
        hidden.register_hook(await_sums)
        model[1:](hidden).sum().backward()
    return early


def _within_backward(step: int) -> None:
    passing(f"within {step}")
    if springs(f"error {step}"):
        raise torch.OutOfMemoryError("no room")


def _halve(gradient: Tensor) -> None:
    (gradient.data if gradient.is_cpu else gradient).mul_(0.5)


def _treat_as_large() -> Any:
    """Make any state count as large, and return a mock that sees its copies."""
    patch(f"{ELASTIC}.state.copying.SMALL_STATE_BYTES", 0).start()
    patch(f"{ELASTIC}.member.SMALL_STATE_BYTES", 0).start()
    patch(f"{ELASTIC}.state.copying.TIME_SHARE", 1e-9).start()
    patch("distroml.runtime.training.recovery.state_transfer.STRIPED_STATE_BYTES", 0).start()
    return patch.object(State, "copy", autospec=True, side_effect=State.copy).start()


def large(options: str = "{}", manner: str = "") -> Any:
    """Train a model that counts as large. Returns the result, and what protection and recovery have cost this process."""
    device, copy = _prepare(), _treat_as_large()
    if manner == "no room":
        patch(f"{ELASTIC}.recovery.protection.has_room", return_value=False).start()
    model = nn.Sequential(*_layers(3), nn.BatchNorm1d(WIDTH), nn.Dropout(0.5)).to(device)
    average = torch.optim.swa_utils.AveragedModel(model[0])
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    seen: list[float] = []
    run = distroml.elastic(model, optimizer, average, seen, save_every=100, **json.loads(options))
    weight, copied, sent_bytes = model[0].weight, [], {}
    for step in run.steps(STEPS):
        copied += [step] * copy.called
        copy.reset_mock()
        sent_bytes.setdefault(run.generation, run._member.group.bytes_sent)
        if step == 4 and manner == "early break":
            break
        if step >= 3:
            model[-1].p = 0.1  # no snapshot has this
        if weight.grad is not None:
            seen.append(weight.grad.sum().item())
        if manner == "hidden write":
            weight.data.mul_(0.99)
        optimizer.zero_grad(set_to_none=manner != "zeroing")
        loss = model(_inputs(step + run.rank).to(device)).square().mean()
        passing(f"forward {step}")
        loss.backward()
        optimizer.step()
        average.module.weight.data.lerp_(weight.data, 0.5)
        seen += [loss.item(), run.mean(loss)]
        passing(f"end {step}")
        if step == 4 and manner == "late break":
            break
    tensors = [*model.state_dict().values(), *average.state_dict().values()]
    return {
        "result": [_digest(tensors), seen],
        "copied": copied,
        "sent": sent_bytes[run.generation],
    }


def large_without_break(options: str = "{}") -> Any:
    """Return the result of a plain loop whose state counts as large, and the steps before which that was copied."""
    device, copy = _prepare(), _treat_as_large()
    model = _layers(2).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    run = distroml.elastic(model, optimizer, save_every=100, **json.loads(options))
    copied = []
    for step in run.steps(STEPS):
        copied += [step] * copy.called
        copy.reset_mock()
        model(_inputs(step + run.rank).to(device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"result": _digest(model.state_dict().values()), "copied": copied}


def measured(options: str = "{}") -> Any:
    """What an ordinary loop costs; ``options`` may also be "ddp"."""
    device = _prepare()
    norms = [nn.BatchNorm1d(WIDTH) for _ in range(4)]
    model = nn.Sequential(*_layers(12), *norms, nn.Dropout()).to(device)
    optimizer = torch.optim.Adam(model.parameters(), foreach=True)
    inputs, seen = _inputs(0).to(device), {"early_sums": 0}
    connect, reduce, sums = nccl.connect, OrderedSum.reduce, []

    def connecting(*arguments: Any) -> Any:
        seen["error_handling"] = os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"]
        return connect(*arguments)

    patch.object(nccl, "connect", connecting).start()
    patch.object(OrderedSum, "reduce", lambda *given: sums.append(reduce(*given))).start()
    model[0].weight.register_hook(lambda _: seen.update(early_sums=len(sums)))
    forward: nn.Module = model
    if options == "ddp":
        torch.accelerator.set_device_index(device)
        store = Path("store").absolute().as_uri()
        torch.distributed.init_process_group("standinccl", store, rank=rank_now(), world_size=2)
        # Its timers, and the rebuilding of buckets that this option turns off, crash on devices that torch does not know.
        forward = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        forward.logger, steps = Mock(), range(12)
    else:
        steps = distroml.elastic(model, optimizer, save_every=100, **json.loads(options)).steps(12)
    for step in steps:
        waits = dict(torch.standin.waits).items()
        seen["waits"] = {caller: count for caller, count in waits if caller not in NO_WAITS}
        torch.standin.count_waits()
        sums.clear()
        optimizer.zero_grad()
        forward(inputs).square().mean().backward()
        optimizer.step()
        passing(f"end {step}")
    peak = torch.accelerator.max_memory_allocated() / sum(
        parameter.nbytes for parameter in model.parameters()
    )
    return seen | {
        "peak": peak,
        "digest": _digest([parameter.detach() for parameter in model.parameters()]),
    }
