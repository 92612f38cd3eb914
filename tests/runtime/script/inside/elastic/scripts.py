"""Scripts that use ``distroml.elastic``, as processes that ``ranks`` starts. They kill themselves where a test has laid a trap."""

from __future__ import annotations

import hashlib
import json
import math
import os
import random
import signal
import sys
from contextlib import nullcontext, suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset

import distroml
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery import vote

STEPS = 6


def rank_now() -> int:
    return int(os.environ["RANK"])


def springs(place: str) -> bool:
    """Whether a trap was laid here for this rank; each springs once."""
    with suppress(FileNotFoundError):
        Path(f"trap {rank_now()} {place}").unlink()
        return True
    return False


def passing(place: str) -> None:
    if springs(place):
        os.kill(os.getpid(), signal.SIGKILL)


def digest(*things: Any) -> str:
    states = [obj.state_dict() if hasattr(obj, "state_dict") else obj for obj in things]
    text = json.dumps(states, sort_keys=True, default=lambda tensor: tensor.tolist())
    return hashlib.sha256(text.encode()).hexdigest()


class Noisy(Dataset[Tensor]):
    def __len__(self) -> int:
        return 40

    def __getitem__(self, index: int) -> Tensor:
        return torch.randn(4) + index / 40 + random.random()


def everything() -> Any:
    """All that a loop may have, with a rank that it asks for in each step."""
    torch.manual_seed(rank_now())
    random.seed(rank_now())
    np.random.seed(rank_now())
    noise = np.random.default_rng(rank_now())
    body = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 1))
    model = nn.ModuleDict({"body": body, "rare": nn.Linear(4, 1), "never": nn.Linear(1, 1)})
    body[0].requires_grad_(False)
    average = torch.optim.swa_utils.AveragedModel(body)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 4], 0.5)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    losses: list[float] = []
    run = distroml.elastic(model, optimizer, scheduler, scaler, average, losses, save_every=2)
    batches = run.batches(DataLoader(Noisy(), batch_size=4, shuffle=True))
    for step in run.steps(STEPS):
        passing(f"start {step}")
        if step == 2:
            body[0].requires_grad_(True)
        optimizer.zero_grad()
        for last in (False, True):
            inputs = next(batches) + noise.random() + np.random.rand() + random.random()
            loss = body(inputs).square().mean()
            if run.rank == step:
                loss = loss + model["rare"](inputs).mean()
            with nullcontext() if last else run.no_sync():
                scaler.scale(loss).backward()
        passing(f"backward {step}")
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        average.update_parameters(body)
        losses.append(loss.item())
        run.values["sum"] = run.values.get("sum", 0.0) + run.mean(loss)
        passing(f"end {step}")
    passing("after the loop")
    return digest(model, optimizer, scheduler, scaler, average, run.values), losses


def rivals() -> Any:
    """Optimizers that step between exchanges, sparse and large gradients, some of which last over steps; a rank in a variable."""
    torch.manual_seed(0)
    maker, judge = nn.Embedding(10, 300, sparse=True), nn.Linear(300, 300)
    scale = nn.Parameter(torch.ones(()))
    making = torch.optim.SparseAdam(maker.parameters())
    judging = torch.optim.SGD([*judge.parameters(), scale], lr=0.1, momentum=0.9)
    memory = torch.zeros(STEPS, 9000)
    run = distroml.elastic([maker, judge], [making, judging], memory)
    rank = run.rank
    for step in run.steps(STEPS):
        words = torch.tensor([rank, step])
        judging.zero_grad()
        (judge(maker(words).detach()) * scale).square().mean().backward()
        judging.step()
        passing(f"between {step}")
        with run.no_sync() if step % 3 < 2 else nullcontext():
            checkpoint(judge, maker(words), use_reentrant=True).mean().backward()
        if step % 3 == 2:
            making.step()
            making.zero_grad()
        memory[step] = rank + 1
    return digest(maker, judge, making, scale), memory.sum().item()


def plain(manner: str = "") -> Any:
    """A short loop, also under DDP, and with the mistakes that only several ranks can make."""
    torch.manual_seed(rank_now())
    width = 8 + rank_now() * (manner == "other model")
    model = nn.Sequential(nn.Linear(4, width), nn.Dropout(), nn.Linear(width, 1))
    optimizer = torch.optim.Adam(model.parameters())
    forward: nn.Module = model
    if manner == "ddp":
        store = Path("store").absolute().as_uri()
        torch.distributed.init_process_group("gloo", store, rank=rank_now(), world_size=2)
        forward = nn.parallel.DistributedDataParallel(model)
    total = STEPS + rank_now() * (manner == "other total")
    for step in (
        range(total) if manner == "ddp" else distroml.elastic(model, optimizer).steps(total)
    ):
        optimizer.param_groups[0]["lr"] = 0.1 + rank_now() * (manner == "other rate")
        optimizer.zero_grad()
        for _ in range(2 + rank_now() * (manner == "more passes")):
            forward(torch.randn(5, 4)).square().mean().backward()
            passing(f"backward {step}")
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        if manner == "break" and step == 3:
            break
    return digest(model, optimizer)


def wide(options: str = "{}", manner: str = "") -> Any:
    """A model that is large enough to be cut and compressed; ``options`` are arguments of ``elastic``, as JSON."""
    if manner == "impatient":  # no worker kills a script here that has left its loop
        patch("distroml.runtime.script.inside.elastic.member.ORDER_TIMEOUT_S", 0.1).start()
    torch.manual_seed(rank_now())
    model = nn.Sequential(nn.Linear(256, 256), nn.BatchNorm1d(256), nn.Dropout(), nn.Linear(256, 8))
    average = torch.optim.swa_utils.AveragedModel(model)
    first = torch.optim.AdamW(model[0].parameters())
    second = torch.optim.Adagrad(model[1:].parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(first, 2)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    run = distroml.elastic(
        model, [first, second], scheduler, scaler, average, save_every=4, **json.loads(options)
    )
    for step in run.steps(STEPS):
        passing(f"start {step}")
        model.zero_grad()
        rank = rank_now() if manner == "pinned" else run.rank
        overflow = math.inf if (rank, step) == (1, 2) else 1
        with run.no_sync() if manner == "no_sync" else nullcontext():
            scaler.scale(model(torch.randn(4, 256)).square().mean() * overflow).backward()
        passing(f"backward {step}")
        scaler.unscale_(first)
        nn.utils.clip_grad_norm_(model[0].parameters(), 0.1)
        scaler.step(first)
        scaler.step(second)
        scaler.update()
        scheduler.step()
        average.update_parameters(model)
        passing(f"end {step}")
        if springs(f"break {step}"):
            break
        if springs(f"error {step}"):
            raise ValueError("a bad sample")
    assert all(parameter.isfinite().all() for parameter in model.parameters())
    if manner == "count":
        return sum(slots["exp_avg"].numel() for slots in first.state.values())
    return digest(model, scaler, average)


def own_optimizer(options: str = "{}") -> Any:
    """A wrapper around an optimizer that knows its parameters by identity."""
    from tests.runtime.training.strategies.sharding.own_optimizers import Job, Layered

    torch.manual_seed(rank_now())
    model = Job().build_model(None)
    optimizer = Layered.make(list(model.parameters()))
    for step in distroml.elastic(model, optimizer, **json.loads(options)).steps(STEPS):
        passing(f"start {step}")
        optimizer.zero_grad()
        model(torch.randn(4, 6)).square().mean().backward()
        optimizer.step()
    return digest(model)


def _lay_traps_in_the_runtime() -> None:
    from distroml.runtime.script.inside.elastic import member, peers
    from distroml.runtime.script.inside.elastic.recovery import sharded

    def before(owner: Any, name: str) -> None:
        original = getattr(owner, name)

        def trapped(*arguments: Any) -> Any:
            passing(name)
            return original(*arguments)

        setattr(owner, name, trapped)

    def compare(group: RankGroup, *arguments: Any) -> Any:
        found = peers.compare(group, *arguments)
        with suppress(distroml.CollectiveBroken):
            group.barrier()
        if springs("missed commit"):
            raise group.break_off("the commit", "all but this rank have heard it")
        return found

    def all_will_update(group: RankGroup) -> bool:
        passed = vote.all_will_update(group)
        vote.all_will_update(group)  # the others have heard the first one
        if springs("missed vote"):
            group.abort("all but this rank have heard the vote")
            return False
        return passed

    for name in ("open", "broadcast", "all_to_all", "all_gather_into"):
        before(RankGroup, name)
    before(os, "fsync")
    patch.object(member, "compare", compare).start()
    patch.object(sharded, "all_will_update", all_will_update).start()


def main() -> None:
    _, folder, name, *arguments = sys.argv
    os.chdir(folder)
    _lay_traps_in_the_runtime()
    try:
        script = resolve_name(name) if ":" in name else globals()[name]
        told = {"result": script(*arguments)}
    except (Exception, SystemExit) as error:
        sys.excepthook(*sys.exc_info())
        told = {"error": f"{type(error).__name__}: {error}"}
    Path(f"end {os.getpid()}").write_text(json.dumps(told))
