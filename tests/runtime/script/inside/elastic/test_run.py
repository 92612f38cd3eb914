"""``distroml.elastic`` in a plain process: what it keeps, and what it refuses."""

from __future__ import annotations

import os
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from distroml import elastic
from distroml.errors import DistroMLError
from distroml.runtime.script.inside.elastic.registry import reads_rank_variables
from distroml.runtime.script.inside.elastic.state.saving import STATE_FILE
from tests.runtime.script.inside.elastic.scripts import Noisy, digest

Pair = tuple[nn.Module, torch.optim.Optimizer]


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def built(width: int = 4) -> Pair:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, width), nn.BatchNorm1d(width), nn.Dropout())
    return model, torch.optim.Adam(model.parameters())


def train(pair: Pair, steps: Iterator[int] | range) -> list[int]:
    done = []
    for step in steps:
        pair[0](torch.randn(3, 2)).square().mean().backward()
        pair[1].step()
        done.append(step)
    return done


def test_standalone_elastic_run_is_a_plain_loop_and_leaves_no_file() -> None:
    train(plain := built(), range(4))
    run = elastic(*(pair := built()))
    assert train(pair, run.steps(4)) == [0, 1, 2, 3]
    assert digest(*pair) == digest(*plain)
    assert (run.rank, run.world_size, run.mean(2), os.listdir()) == (0, 1, 2.0, [])


def test_elastic_run_resumes_from_save_to() -> None:
    train(plain := built(), range(5))
    for total, expected in ((3, [0, 1, 2]), (5, [3, 4]), (5, [])):
        pair = built()
        assert train(pair, elastic(*pair, save_to="my runs/ä").steps(total)) == expected
    assert digest(*pair) == digest(*plain)


@dataclass
class Best:
    loss: float = float("inf")
    status: HTTPStatus = HTTPStatus.OK


def test_values_come_back_in_the_objects_that_the_script_has() -> None:
    for total in (2, 3):
        best, counts, sums = Best(), Counter[str](), np.zeros(1)
        recent: deque[int] = deque(maxlen=2)
        seen, tokens = SimpleNamespace(steps=set()), torch.zeros((), dtype=torch.int64)
        run = elastic(*built(), best, counts, sums, seen, tokens=tokens, save_every=1)
        run.values.update(recent=recent, empty=torch.zeros(0))
        for step in run.steps(total):
            best.loss = min(best.loss, step)
            counts["steps"] += 1
            sums += step
            tokens += 10
            recent.append(step)
            seen.steps.add(step)
    assert (best, counts, list(recent)) == (Best(0), Counter(steps=3), [1, 2])
    assert (sums[0], tokens.item(), seen.steps) == (3, 30, {0, 1, 2})
    assert best.status is HTTPStatus.OK


@pytest.mark.parametrize(
    ("damage", "width", "said"),
    [
        (lambda data: data[:-1] + bytes([data[-1] ^ 1]), 4, "do not match their checksum"),
        (lambda data: data[:-9], 4, "cannot resume from"),
        (lambda data: data.replace(b'"elastic"', b'"another"'), 4, "it is not a state"),
        (lambda data: data, 5, "saved with another model"),
    ],
)
def test_a_file_of_no_use(damage: Callable[[bytes], bytes], width: int, said: str) -> None:
    list(elastic(*built(), save_every=1).steps(1))
    path = Path(STATE_FILE)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(DistroMLError, match=f"{said}.*Remove the file"):
        list(elastic(*built(width), save_every=1).steps(2))


def forgets_its_scheduler(model: nn.Module, optimizer: Any) -> None:
    decay = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    for _ in elastic(model, optimizer).steps(1):
        decay.step()


def forgets_its_scaler(model: nn.Module, optimizer: Any) -> None:
    scaler = torch.amp.GradScaler("cpu")
    for _ in elastic(model, optimizer).steps(1):
        scaler.update()


def in_the_loop(act: Callable[[Any, Any], object]) -> Callable[[Any, Any], None]:
    def script(model: nn.Module, optimizer: Any) -> None:
        run = elastic(model, optimizer)
        for _ in run.steps(1):
            act(run, model)

    return script


@pytest.mark.parametrize(
    ("script", "said"),
    [
        (lambda m, o: elastic(o, m), "not Adam and Sequential"),
        (lambda m, o: elastic(m, o, nn.SyncBatchNorm(1)), "Use BatchNorm"),
        (lambda m, o: elastic(m, o, nn.LazyLinear(1)), "Call it with one batch"),
        (lambda m, o: elastic(m, o, best=0.5), r"'best' \(float\).*run.values"),
        (lambda m, o: elastic(m, o, notes={"how": print}), "'notes/how' is a builtin"),
        (lambda m, o: elastic(m, o, DataLoader(Noisy())), r"run.batches\(loader\)"),
        (lambda m, o: elastic(m, o, a=[]).register(a=[]), "two objects are registered as 'a'"),
        (lambda m, o: elastic(m, o, save_every=0), "save_every must be an integer of at least 1"),
        (lambda m, o: elastic(m, o, reduction="quick"), "'deterministic' or 'fast', not 'quick'"),
        (lambda m, o: elastic(m, o, copy_every=0), "copy_every must be an integer of at least 1"),
        (
            lambda m, o: list(elastic(m, o, copy_every=2, compression="topk").steps(1)),
            "Leave copy_every out",
        ),
        (lambda m, o: list(elastic(m, o, save_to=f"{__file__}/x").steps(1)), "cannot save"),
        (lambda m, o: elastic(m, o).steps(-1), "at least 0, not -1"),
        (lambda m, o: elastic(m, o).mean(1), "belongs in the loop"),
        (forgets_its_scheduler, "StepLR 'decay' is not registered"),
        (forgets_its_scaler, "GradScaler 'scaler' is not registered"),
        (in_the_loop(lambda run, m: run.steps(1)), "has one loop"),
        (in_the_loop(lambda run, m: run.register([])), r"before run.steps\(\)"),
        (in_the_loop(lambda run, m: m.append(nn.Linear(1, 1))), "Build all layers before"),
        (
            in_the_loop(lambda run, m: torch.optim.SGD(m.parameters()).step()),
            r"\(SGD\) that is not",
        ),
    ],
)
def test_what_cannot_be_right_is_refused(script: Callable[..., object], said: str) -> None:
    with pytest.raises(DistroMLError, match=said):
        script(*built())


def test_a_loader_that_is_not_registered_is_pointed_out() -> None:
    loader = DataLoader(Noisy())
    with pytest.warns(UserWarning, match=r"run.batches\(loader\)"):
        list(zip(elastic(*built()).steps(1), loader, strict=False))


def test_ddp_and_its_process_group_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    model, optimizer = built()
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # torch replaces it
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        with pytest.raises(DistroMLError, match="in place of DistributedDataParallel"):
            elastic(nn.parallel.DistributedDataParallel(model), optimizer)
        with pytest.raises(DistroMLError, match="replaces init_process_group"):
            elastic(model, optimizer)
    finally:
        torch.distributed.destroy_process_group()


def test_a_script_that_may_have_read_its_rank_from_the_environment_is_noticed() -> None:
    assert reads_rank_variables(sys._getframe()), os.environ.get("RANK")
    assert not reads_rank_variables(sys._getframe(1))
