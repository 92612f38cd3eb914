"""The name of an array is its path in the model's tree, such as ``params/Dense_0/kernel``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

LINEN, NNX, PYTREE = "linen", "nnx", "pytree"
"""The kinds of model, as a checkpoint's description names them."""
PARAMS: Final = "params"
STATE: Final = "state"
"""Linen's names begin with their collection; those of the other kinds with one of these two, which is not in their trees."""


def name_of(path: Iterable[object]) -> str:
    return "/".join(str(key).replace("%", "%25").replace("/", "%2F") for key in path)


def path_of(name: str) -> list[str]:
    return [unquote(key) for key in name.split("/")]
