"""The names of arrays in checkpoints: ``model.<weight>`` and ``optimizer.<first weight>.<slot>``, which have no further dots."""

from __future__ import annotations

from urllib.parse import unquote


def stored_name(name: str) -> str:
    return name.replace("%", "%25").replace(".", "%2E")


def own_name(stored: str) -> str:
    """The engine's name of a checkpoint's weight or slot, with or without what precedes it there."""
    return unquote(stored.rpartition(".")[2])
