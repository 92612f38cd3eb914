"""Loads the folder above as ``_distroml_inside``, and then the ``sitecustomize`` that this file hides."""

import importlib
import importlib.machinery
import importlib.util
import os
import sys

OLDEST = (3, 8)


def _load() -> None:
    here = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != here]
    package = importlib.machinery.ModuleSpec("_distroml_inside", None, is_package=True)
    package.submodule_search_locations = [os.path.dirname(here)]
    sys.modules[package.name] = importlib.util.module_from_spec(package)
    if sys.version_info[:2] >= OLDEST:
        importlib.import_module("_distroml_inside.rank").install()
    else:
        sys.stderr.write(
            "distroml: this Python is older than 3.8, so steps are not counted and no process stands by; use a newer one\n"
        )

    hidden = importlib.machinery.PathFinder.find_spec(__name__)
    if hidden is not None and hidden.loader is not None:
        sys.modules[__name__] = module = importlib.util.module_from_spec(hidden)
        hidden.loader.exec_module(module)


if __name__ == "sitecustomize":
    _load()
