"""Random generators that the user's objects keep: a dataset's ``self.rng``, the one given to a ``DataLoader``, a module's.

Their state advances with each draw, so a worker that replaces another would draw something else. They are searched
for once, and then seeded with the global ones.
"""

from __future__ import annotations

import hashlib
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

MAX_SEARCHED = 4096
"""Objects that are looked at in one search, the nearest ones first."""
MAX_ELEMENTS = 64
"""Elements of each list, tuple or dict that are looked at."""
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_LEAVES = (
    str,
    bytes,
    bytearray,
    int,
    float,
    type(None),
    type,
    ModuleType,
    BuiltinFunctionType,
    FunctionType,
    MethodType,
    np.ndarray,
    np.generic,
    torch.Tensor,
    *GENERATORS,
)


@dataclass(frozen=True)
class _Kept:
    """One generator: how it is seeded, and how it comes back to where it was found."""

    seed: Callable[[int], object]
    rewind: Callable[[], object]


class OwnGenerators:
    """Generators by the path on which they were found, such as ``dataset.transform.rng``."""

    def __init__(self, **owners: object) -> None:
        self._kept: dict[str, _Kept] = {}
        self._known: list[object] = _global_generators()
        self.search(**owners)

    def search(self, **owners: object) -> None:
        """Look for more of them in ``owners``. One that is known already keeps its first path."""
        for path, one in _reachable(owners):
            kept = _kept_of(one)
            if kept is not None and not any(one is known for known in self._known):
                self._known.append(one)
                self._kept[path] = kept

    def seed(self, digest: bytes) -> None:
        """Seed each from ``digest`` and its path."""
        for path, kept in self._kept.items():
            own = hashlib.sha256(digest + path.encode()).digest()
            kept.seed(int.from_bytes(own[:8], "big") >> 1)

    def rewind(self) -> None:
        """Put each back to where it was found."""
        for kept in self._kept.values():
            kept.rewind()


def generators_in(owners: dict[str, object]) -> dict[str, object]:
    """The generators that ``owners`` are or keep, by the path on which they were found."""
    return {path: one for path, one in _reachable(owners) if _kept_of(one) is not None}


def _global_generators() -> list[object]:
    """Those that ``seed_all`` seeds by itself; modules may have another name for them."""
    return [torch.default_generator, np.random.mtrand._rand, random._inst]


def _kept_of(one: Any) -> _Kept | None:
    """How to seed ``one``; None if it is not a generator."""
    if isinstance(one, torch.Generator):
        torch_state = one.get_state()
        return _Kept(one.manual_seed, lambda: one.set_state(torch_state))
    if isinstance(one, np.random.Generator):
        bits = one.bit_generator
        bits_state = bits.state

        def seed_bits(seed: int) -> None:
            bits.state = type(bits)(seed).state

        return _Kept(seed_bits, lambda: setattr(bits, "state", bits_state))
    if isinstance(one, np.random.RandomState):
        legacy_state = one.get_state()
        return _Kept(lambda seed: one.seed(seed & 0xFFFF_FFFF), lambda: one.set_state(legacy_state))
    if isinstance(one, random.Random) and not isinstance(one, random.SystemRandom):
        random_state = one.getstate()
        return _Kept(one.seed, lambda: one.setstate(random_state))
    return None


def _reachable(owners: dict[str, object]) -> Iterator[tuple[str, object]]:
    """What ``owners`` hold, breadth first, with the path to it."""
    waiting = deque(owners.items())
    seen = {id(one) for one in owners.values()}
    for _ in range(MAX_SEARCHED):
        if not waiting:
            return
        path, one = waiting.popleft()
        yield path, one
        for name, part in _parts(one):
            if id(part) not in seen and not isinstance(part, bool):
                seen.add(id(part))
                waiting.append((f"{path}.{name}", part))


def _parts(one: object) -> Iterator[tuple[object, object]]:
    """The objects that ``one`` holds directly; none for code, numbers, text and arrays."""
    if isinstance(one, _LEAVES):
        return
    # By its type: TensorFlow's proxies only pretend to be dicts.
    if issubclass(type(one), dict):
        yield from list(islice(dict.items(one), MAX_ELEMENTS))  # type: ignore[arg-type]
    elif isinstance(one, (list, tuple)):
        yield from enumerate(islice(one, MAX_ELEMENTS))
    with suppress(TypeError):  # it has no attributes of its own
        yield from list(vars(one).items())


def generators_of_module(module: ModuleType) -> dict[str, object]:
    """A module's global generators by name."""
    return {name: one for name, one in vars(module).items() if isinstance(one, GENERATORS)}
