from __future__ import annotations

import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from distroml.runtime.training.state.values.seeding import key_unseeded_generators, seed_all
from distroml.runtime.training.state.values.user_generators import (
    MAX_SEARCHED,
    OwnGenerators,
    generators_in,
)

KINDS: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
    "torch": (torch.Generator, lambda one: torch.rand(3, generator=one).tolist()),
    "numpy": (np.random.default_rng, lambda one: one.random(3).tolist()),
    "numpy's older": (np.random.RandomState, lambda one: one.rand(3).tolist()),
    "random": (random.Random, lambda one: [one.random() for _ in range(3)]),
}


@pytest.mark.parametrize(("make", "draw"), KINDS.values(), ids=list(KINDS))
def test_a_kept_generator_is_seeded_and_put_back(
    make: Callable[[], Any], draw: Callable[[Any], Any]
) -> None:
    one, other = make(), make()
    holder = SimpleNamespace(transforms=[None, {"rng": one}])
    own = OwnGenerators(dataset=holder)
    elsewhere = OwnGenerators(dataset=SimpleNamespace(transforms=[None, {"rng": other}]))
    own.rewind()
    first = draw(one)
    own.seed(b"step 1")
    seeded = draw(one)
    elsewhere.seed(b"step 1")
    assert draw(other) == seeded, "whatever it went through before"
    own.seed(b"step 2")
    assert draw(one) != seeded
    own.rewind()
    assert draw(one) == first


def test_two_generators_draw_differently() -> None:
    first, second = np.random.default_rng(1), np.random.default_rng(1)
    OwnGenerators(data=[first, second]).seed(b"step")
    assert first.random() != second.random()


def test_global_generators_are_left_to_seed_all() -> None:
    seed_all(1)
    expected = torch.rand(1)
    holder = [torch.default_generator, np.random.mtrand._rand, random._inst]  # type: ignore[attr-defined]
    seed_all(1)
    OwnGenerators(data=holder).seed(b"other")
    assert torch.rand(1) == expected


@pytest.mark.integration
def test_a_search_ends() -> None:
    loop: dict[str, Any] = {"large": list(range(10**6))}
    loop["again"] = loop
    for _ in range(3 * MAX_SEARCHED):  # deeper than anybody looks
        loop = {"next": loop}
    OwnGenerators(data=loop)


def test_numpys_generators_without_a_seed_take_it_from_random(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(np.random.bit_generator, "randbits", np.random.bit_generator.randbits)
    key_unseeded_generators()
    drawn = []
    for _ in range(2):
        seed_all(1)
        drawn.append([np.random.default_rng().random() for _ in range(2)])
    assert drawn[0] == drawn[1]
    assert drawn[0][0] != drawn[0][1]


def test_an_object_that_only_pretends_to_be_a_dict_is_searched_like_any_other() -> None:
    proxy = type("Proxy", (), {"__class__": dict})()  # as those in a Keras model
    proxy.rng = random.Random()
    assert generators_in({"model": proxy}) == {"model.rng": proxy.rng}


def test_the_paths_that_key_seeds_and_checkpoints_stay_the_same() -> None:
    model = torch.nn.Sequential(torch.nn.Identity())
    shared = model[0].rng = model[0].alias = random.Random()
    data = {("a", 1): random.Random(), "draw": random.Random().random, "deep": [[[[shared]]]]}
    assert list(generators_in({"model": model, "data": data})) == [
        "data.('a', 1)",
        "model._modules.0.rng",
    ]
