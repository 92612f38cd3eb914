"""Packages that ``distroml-client`` lacks or that only an extra installs, and the error where one is needed."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

FOR_TRAINING: Final = frozenset({"numpy", "safetensors", "torch"})
FOR_FRAMEWORKS: Final = {
    "huggingface": ("transformers", "accelerate", "peft"),
    "jax": ("jax", "flax", "optax"),
    "tensorflow": ("tensorflow", "keras"),
}
"""The modules that each value of ``framework`` needs. The extra of that name installs them."""


def advice(error: BaseException) -> str:
    """Which package an import missed, and how to install it; empty for any other error."""
    if isinstance(error, ModuleNotFoundError) and error.name in FOR_TRAINING:
        return f"{error.name} is not installed: pip install distroml"
    return ""


def missing_for_framework(framework: str) -> str:
    """What this process lacks for a framework, and how to install it; empty if nothing. Imports none of it."""
    missing = [name for name in FOR_FRAMEWORKS.get(framework, ()) if find_spec(name) is None]
    return lack_of(framework, missing, "this node") if missing else ""


def lack_of(framework: str, missing: list[str], where: str) -> str:
    return f"framework '{framework}' needs {', '.join(missing)} on {where}: pip install 'distroml[{framework}]'"


def install_hint(module: str | None) -> str:
    """For the end of a sentence about a missing module; empty unless a framework's extra has it."""
    extras = (extra for extra, modules in FOR_FRAMEWORKS.items() if module in modules)
    return next((f" (pip install 'distroml[{extra}]')" for extra in extras), "")
