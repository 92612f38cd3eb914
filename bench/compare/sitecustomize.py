"""An import hook that confines a process to one version of ``distroml``.

The file is copied next to that version's package, where Python imports it at startup. ``PYTHONPATH`` alone is not
enough, because an editable install would supply modules that are missing from an older package.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder

HOME = os.path.dirname(os.path.abspath(__file__))
IMPORTERS = "importers"
"""The directory in which each process that imports the package creates an empty file named after its pid."""


class OwnPackage:
    """An import finder that loads ``distroml`` only from this file's directory."""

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
