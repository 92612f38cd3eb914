"""Conversion between tree paths and array names such as ``params/Dense_0/kernel``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

LINEN, NNX, PYTREE = "linen", "nnx", "pytree"
"""The model types, as stored in a checkpoint's description."""
PARAMS: Final = "params"
STATE: Final = "state"
"""Prefixes added to the array names of NNX and pytree models. Linen names start with their collection."""


def name_of(path: Iterable[object]) -> str:
    return "/".join(str(key).replace("%", "%25").replace("/", "%2F") for key in path)


def path_of(name: str) -> list[str]:
    return [unquote(key) for key in name.split("/")]
