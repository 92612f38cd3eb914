"""Applies users' per-sample transforms, which receive only the sample, seed, epoch and id, and not the rank."""

from __future__ import annotations

import hashlib
import inspect
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from distroml.errors import InvalidDataset

Transform = Callable[..., Any]
"""A function called as ``f(sample)`` or ``f(sample, seed, epoch, id)``."""


class Transforms:
    """A chain of per-sample transforms.

    Raises:
        InvalidDataset: a function accepts neither of the signatures of ``Transform``.
    """

    def __init__(self, functions: Sequence[Transform] = ()) -> None:
        self.functions = tuple(functions)
        self._sees_all = [_sees_all(function) for function in functions]

    def apply(
        self, samples: list[Any], seed: int, epochs: Sequence[int], ids: Sequence[int]
    ) -> list[Any]:
        """Transform each sample. The global random generators are seeded per sample and restored afterwards."""
        if not self.functions:
            return samples
        with _generators_kept():
            return [
                self._one(sample, seed, epoch, number)
                for sample, epoch, number in zip(samples, epochs, ids, strict=True)
            ]

    def _one(self, sample: Any, seed: int, epoch: int, number: int) -> Any:
        _seed_generators(seed, epoch, number)
        for function, sees_all in zip(self.functions, self._sees_all, strict=True):
            try:
                sample = function(sample, seed, epoch, number) if sees_all else function(sample)
            except Exception as error:
                error.add_note(f"In the transform {_name_of(function)}, of sample {number}.")
                raise
            if sample is None or inspect.isgenerator(sample):
                raise InvalidDataset(
                    f"The transform {_name_of(function)} did not return one sample for sample {number}; is a 'return' "
                    "missing? To leave samples out or make more of them, use 'distroml dataset prepare'."
                )
        return sample


def _sees_all(function: Transform) -> bool:
    """Return whether a transform must be called with seed, epoch and id.

    A function that accepts both signatures gets only the sample, unless its next parameters are named ``seed`` and
    ``epoch``.
    """
    try:
        signature = inspect.signature(function)
    except ValueError:  # it is not written in Python
        return False
    except TypeError:
        raise InvalidDataset(f"A transform is a function, not {function!r}.") from None
    alone, with_all = (_takes(signature, count) for count in (1, 4))
    if not alone and not with_all:
        raise InvalidDataset(
            f"The transform {_name_of(function)}{signature} must take (sample) or (sample, seed, epoch, id)."
        )
    return with_all and (not alone or list(signature.parameters)[1:3] == ["seed", "epoch"])


def _takes(signature: inspect.Signature, count: int) -> bool:
    try:
        signature.bind(*range(count))
    except TypeError:
        return False
    return True


def _name_of(function: Transform) -> str:
    return getattr(function, "__name__", type(function).__name__)


def _seed_generators(*words: int) -> None:
    digest = hashlib.blake2b(repr(words).encode(), digest_size=20).digest()
    random.seed(int.from_bytes(digest[:8], "big"))
    np.random.seed(int.from_bytes(digest[8:12], "big"))
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(int.from_bytes(digest[12:], "big"))


@contextmanager
def _generators_kept() -> Iterator[None]:
    torch = sys.modules.get("torch")
    python_state, numpy_state = random.getstate(), np.random.get_state()
    torch_state = torch.default_generator.get_state() if torch else None
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        if torch:
            torch.default_generator.set_state(torch_state)
