"""Seeds all random generators of the process from the position in the run.

A step's seed depends only on (seed, step, rank), so a resumed run draws the same numbers as an uninterrupted one.

This covers the global generators of PyTorch, NumPy and ``random``, generators held by the user's objects
(``user_generators``), and unseeded NumPy generators. It cannot cover system entropy: ``random.Random()`` or
``torch.seed()`` within a step, ``secrets``, ``os.urandom`` and ``uuid4``.
"""

from __future__ import annotations

import hashlib
import pickle
import random
import zlib
from types import ModuleType

import numpy as np
import torch
from numpy.random import bit_generator

from distroml.runtime.training.state.values.user_generators import OwnGenerators

_kept = OwnGenerators()
"""The generators found in the user's adapter, modules and data."""


def accelerator_in_use() -> ModuleType | None:
    """Return the accelerator's module, such as ``torch.cuda``, or None if this process has not initialized it."""
    kind = torch.accelerator.current_accelerator()
    module = None if kind is None else torch.get_device_module(kind)
    return module if getattr(module, "is_initialized", bool)() else None


def seed_all(*words: int | str) -> None:
    """Seed the global random generators and the registered user generators from a hash of the key ``words``."""
    digest = hashlib.sha256(repr(words).encode()).digest()
    seed = int.from_bytes(digest[:8], "big") >> 1
    torch.default_generator.manual_seed(seed)
    if accelerator := accelerator_in_use():
        accelerator.manual_seed(seed)
    np.random.seed(int.from_bytes(digest[8:12], "big"))
    random.seed(digest[12:20])
    _kept.seed(digest)


def draws_checksum(earlier: int = 0) -> int:
    """Extend the checksum ``earlier`` with the states of the seeded generators, which any draw changes."""
    states = _kept.states()
    if accelerator := accelerator_in_use():
        states.append(accelerator.get_rng_state().numpy())
    return zlib.crc32(pickle.dumps(states), earlier)


def seed_build(*words: int | str) -> None:
    """Seed the global generators from ``words``, before a model or dataset is built.

    The user's own generators are reset to the state in which they were found, so every build follows the user's seeds.
    """
    seed_all(*words)
    _kept.rewind()


def keep_generators(**owners: object) -> None:
    """Find the generators that ``owners`` hold, and add them to those that ``seed_all`` seeds."""
    _kept.search(**owners)


def is_seeded(generator: object) -> bool:
    """Return whether ``seed_all`` seeds a generator, whose state then need not be saved."""
    return generator in _kept


def key_unseeded_generators() -> None:
    """Make unseeded NumPy generators take their seed from ``random`` instead of the operating system.

    Otherwise the common ``numpy.random.default_rng()`` would split the data differently on each rank and after each
    recovery. The patch is process-wide, so call this only in workers, which serve one job.
    """
    if hasattr(bit_generator, "randbits"):
        bit_generator.randbits = random.getrandbits
