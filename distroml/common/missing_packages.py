"""Packages that ``distroml`` installs and ``distroml-client`` does not, and the error where one is needed."""

from __future__ import annotations

from typing import Final

FOR_TRAINING: Final = frozenset({"numpy", "safetensors", "torch"})


def advice(error: BaseException) -> str:
    """Which package an import missed, and how to install it; empty for any other error."""
    if isinstance(error, ModuleNotFoundError) and error.name in FOR_TRAINING:
        return f"{error.name} is not installed: pip install distroml"
    return ""
