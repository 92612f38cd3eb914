"""Loads the folder above as ``_distroml_inside``, and then the ``sitecustomize`` that this file hides."""

import importlib
import importlib.machinery
import importlib.util
import os
import sys

OLDEST = (3, 8)


def _modules_beside_script() -> "set[str]":
    """Return the names of the modules in the folder that Python is about to put first into ``sys.path``."""
    script = (getattr(sys, "argv", None) or [""])[0]
    if getattr(sys.flags, "safe_path", False):
        return set()
    try:
        is_file = script not in ("", "-", "-c", "-m")
        names = os.listdir(os.path.dirname(os.path.realpath(script)) if is_file else os.curdir)
    except OSError:
        return set()
    return {name[:-3] for name in names if name.endswith(".py")}


def _load() -> None:
    here = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != here]
    package = importlib.machinery.ModuleSpec("_distroml_inside", None, is_package=True)
    package.submodule_search_locations = [os.path.dirname(here)]
    sys.modules[package.name] = importlib.util.module_from_spec(package)
    if sys.version_info[:2] >= OLDEST:
        own_names = _modules_beside_script() - set(sys.modules) - set(sys.builtin_module_names)
        importlib.import_module("_distroml_inside.rank").install()
        # The script must get its own signal.py, and not the standard module that the hooks have imported.
        for name in [name for name in sys.modules if name.partition(".")[0] in own_names]:
            del sys.modules[name]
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
