"""Escapes array names for checkpoints, which store ``model.<weight>`` and ``optimizer.<first weight>.<slot>``.

The weight and slot names must not contain dots.
"""

from __future__ import annotations

from urllib.parse import unquote


def stored_name(name: str) -> str:
    return name.replace("%", "%25").replace(".", "%2E")


def own_name(stored: str) -> str:
    """Convert a checkpoint's tensor name, with or without its prefix, to the engine's name for it."""
    return unquote(stored.rpartition(".")[2])
