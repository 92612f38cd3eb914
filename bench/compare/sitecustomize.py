"""Is copied beside a side's package, where each Python that has it on its path imports it at the start.

``PYTHONPATH`` alone is not enough: an editable install supplies from the checkout the modules that an older package lacks.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder

HOME = os.path.dirname(os.path.abspath(__file__))
IMPORTERS = "importers"
"""The directory beside the package in which each process that imports it leaves an empty file, named by its id."""


class OwnPackage:
    """Finds ``distroml`` and its modules beside this file, or nowhere."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        if name == "distroml":
            path = [HOME]
            with open(os.path.join(HOME, IMPORTERS, str(os.getpid())), "w"):
                pass
        elif not name.startswith("distroml."):
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None and (moved := sys.modules.get("distroml._moved")):
            spec = moved.Finder.find_spec(name)
        if spec is None:
            raise ModuleNotFoundError(f"No module named {name!r} in this version", name=name)
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, OwnPackage)
