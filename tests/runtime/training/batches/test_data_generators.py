"""Generators outside of instance attributes draw by the position in the run, but only while samples are read."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from distroml.runtime.training.batches.data_generators import (
    MAX_VARIABLES,
    find_generators,
    keep_data_generators,
    read_seeded,
)
from distroml.runtime.training.batches.indexed import IndexedBatches, as_dataset
from distroml.runtime.training.batches.loaded import LoadedBatches
from distroml.runtime.training.batches.streamed import StreamedBatches
from distroml.runtime.training.state import arithmetic_flags

CODE = """
import functools, random, types
import numpy as np
import torch

def closure():
    rng = np.random.default_rng(0)
    return lambda: rng.random()

def unseeded():
    return random.Random().random

def partial():
    return functools.partial(torch.rand, (), generator=torch.Generator())

def bound_method():
    return np.random.RandomState(0).rand

def global_dict():
    global HELPERS
    HELPERS = {"noise": [types.SimpleNamespace(rng=random.Random(0))]}
    return lambda: HELPERS["noise"][0].rng.random()

class InClass:
    rng = random.Random(0)
    def __call__(self): return self.rng.random()

class InLibraryClass(InClass):
    __module__, rng = "networkx", random.Random(1)

class InSlot:
    __slots__ = ("rng",)
    def __init__(self): self.rng = random.Random(0)
    def __call__(self): return self.rng.random()

class InDefault:
    def __call__(self, rng=random.Random(0)): return rng.random()

class OnFirstUse:
    rng = None
    def __call__(self):
        self.rng = self.rng or random.Random(0)
        return self.rng.random()

class Samples:
    def __init__(self, draw): self.draw = draw
    def __len__(self): return 4
    def __getitem__(self, index): return float(self.draw())
    def __iter__(self): return (self[at] for at in range(4))
"""
PLACES = (
    "closure",
    "unseeded",
    "partial",
    "bound_method",
    "global_dict",
    "InClass",
    "InLibraryClass",
    "InSlot",
    "InDefault",
    "OnFirstUse",
)
ALONE: Any = SimpleNamespace(
    shards=SimpleNamespace(mine=[0], count=1, world_size=1), all_gather=lambda row: [row]
)
NewCode = Callable[[], Any]


@pytest.fixture
def new_code(monkeypatch: pytest.MonkeyPatch, warning_job: None) -> NewCode:
    """Imports the user's module anew, as a replacement does."""

    def imported() -> ModuleType:
        module = ModuleType("users_data")
        module.__file__ = "users_data.py"
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(CODE, vars(module))
        return module

    return imported


def keep(data: object) -> None:
    keep_data_generators([], find_generators({"dataset": data}))


def drawn(code: Any, place: str, kind: str, steps: range) -> list[float]:
    samples = code.Samples(getattr(code, place)())
    keep(samples if kind == "indexed" else None)
    tensor = code.torch.DoubleTensor
    source = {
        "indexed": lambda: IndexedBatches(as_dataset(samples, tensor), 2, 0),
        "stream": lambda: StreamedBatches(samples, lambda: samples, tensor, 2, 0),
        "loader": lambda: LoadedBatches(
            lambda _: code.torch.utils.data.DataLoader(samples, 2), 0, ALONE
        ),
    }[kind]()
    if kind == "stream":
        source._ends = source._ends.add(2).add(4)
    return [one for step in steps for one in source.at(step, ALONE)[0].batch.tolist()]


@pytest.mark.parametrize(
    ("place", "kind"),
    [*((one, "indexed") for one in PLACES), ("closure", "stream"), ("closure", "loader")],
)
def test_a_replacement_reads_the_same_samples(new_code: NewCode, place: str, kind: str) -> None:
    calm = drawn(new_code(), place, kind, range(6))
    assert len(set(calm)) == 12
    assert drawn(new_code(), place, kind, range(3, 6)) == calm[6:]


@pytest.mark.parametrize(("version", "kind"), [(3, "indexed"), (4, "stream"), (4, "loader")])
def test_older_jobs_and_first_epochs_draw_what_a_plain_loop_does(
    new_code: NewCode, monkeypatch: pytest.MonkeyPatch, version: int, kind: str
) -> None:
    monkeypatch.setattr(arithmetic_flags, "_version", version)
    plain = new_code().closure()
    assert drawn(new_code(), "closure", kind, range(2)) == [plain() for _ in range(4)]


def test_what_a_step_draws_is_not_disturbed(new_code: NewCode) -> None:
    draw, plain = new_code().closure(), new_code().closure()
    keep(draw)
    for step in range(3):
        read_seeded(None, draw, 0, "samples", step)
        assert draw() == plain()


def test_generators_that_began_alike_stay_alike(new_code: NewCode) -> None:
    keep(pair := [new_code().closure(), new_code().closure()])
    image, mask = read_seeded(None, lambda: [one() for one in pair], 0, "samples", 5)
    assert image == mask


def test_a_table_that_is_drawn_at_the_first_read_comes_from_the_users_seed(
    new_code: NewCode,
) -> None:
    keep(draw := new_code().closure())
    table: dict[str, float] = {}
    read_seeded(None, lambda: table or table.update(row=draw()), 0, "samples", 5)
    assert table == {"row": new_code().closure()()}


@pytest.mark.usefixtures("new_code")
def test_exhausted_limits_are_logged(capfd: pytest.CaptureFixture[str]) -> None:
    keep(SimpleNamespace(samples=[(0, "label")] * 10**6))
    assert not any(capfd.readouterr())
    keep(SimpleNamespace(parts=[{"rng": random.Random(at)} for at in range(300)]))
    assert "too many random generators to seed them all, at dataset.parts" in "".join(
        capfd.readouterr()
    )
    keep([[0] * (MAX_VARIABLES // 100) for _ in range(200)])
    assert "reached its limit at dataset." in "".join(capfd.readouterr())
