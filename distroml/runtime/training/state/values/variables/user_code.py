"""Decides which modules are the user's own, as opposed to Python's and those of libraries."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterable
from types import FunctionType, ModuleType
from typing import Any

from distroml.runtime.control.worker_side import libraries

FRAMEWORKS = frozenset(
    "accelerate datasets lightning lightning_fabric peft pytorch_lightning sentence_transformers torch transformers trl".split()  # noqa: SIM905
)
"""Packages that count as libraries even when they are the entrypoint, as in ``python -m trl.scripts.sft``."""

OURS = frozenset(("distroml", "_distroml_inside", "sitecustomize"))

_COMMANDS = sysconfig.get_path("scripts")

_adapter_packages: frozenset[str] = frozenset()


def set_adapter_modules(modules: Iterable[str]) -> None:
    """Count the packages of these modules as user code, wherever they are installed. A process has one adapter."""
    global _adapter_packages
    _adapter_packages = frozenset(module.partition(".")[0] for module in modules)


def count_as_users(module: str) -> None:
    """Count the package of one more module as user code, wherever it is installed."""
    set_adapter_modules([*_adapter_packages, module])


def is_user_code(module: str | None) -> bool:
    """Return whether a module belongs to the package of the script or of the adapter, or to no library."""
    if module == "__main__":
        return True
    if type(module) is not str or (package := module.partition(".")[0]) in OURS:
        return False
    is_library = package in FRAMEWORKS or package in sys.stdlib_module_names
    if package in _adapter_packages and not is_library:
        return True
    file = globals_of(sys.modules.get(module)).get("__file__")
    if type(file) is not str:
        return False
    return not libraries.is_library(file) or (not is_library and package == _script_package())


def globals_of(module: object) -> dict[str, Any]:
    """Return a module's globals without loading it, if it is lazy. Any other object has none."""
    if not issubclass(type(module), ModuleType):
        return {}
    names: dict[str, Any] = vars(ModuleType)["__dict__"].__get__(module)
    return names


def _script_package() -> str:
    names = globals_of(sys.modules.get("__main__"))
    module = names.get("__package__") or "__main__"
    if os.path.dirname(names.get("__file__") or "") == _COMMANDS:
        # A command that pip has written only imports one function, and calls it.
        functions = [value for value in list(names.values()) if type(value) is FunctionType]
        module = functions[0].__module__ if functions else module
    return str(module).partition(".")[0]
