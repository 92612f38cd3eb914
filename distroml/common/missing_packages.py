"""Installation hints for packages that are not part of ``distroml-client`` or that only an extra installs."""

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
    """Return an installation hint if ``error`` is a failed import of a training package, otherwise ""."""
    if isinstance(error, ModuleNotFoundError) and error.name in FOR_TRAINING:
        return f"{error.name} is not installed: pip install . in DistroML's repository"
    return ""


def missing_for_framework(framework: str) -> str:
    """Return an installation hint for a framework's missing packages, or "" if none is missing. Nothing is imported."""
    missing = [name for name in FOR_FRAMEWORKS.get(framework, ()) if find_spec(name) is None]
    return lack_of(framework, missing, "this node") if missing else ""


def lack_of(framework: str, missing: list[str], where: str) -> str:
    """Format the message that a framework's packages are missing on the machine described by ``where``."""
    return f"framework '{framework}' needs {', '.join(missing)} on {where}: pip install '.[{framework}]' in DistroML's repository"


def install_hint(module: str | None) -> str:
    """Return a parenthesized pip command for the extra that provides ``module``, or "" if none does."""
    extras = (extra for extra, modules in FOR_FRAMEWORKS.items() if module in modules)
    return next((f" (pip install '.[{extra}]' in DistroML's repository)" for extra in extras), "")
