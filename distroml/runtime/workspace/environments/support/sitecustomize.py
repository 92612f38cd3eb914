"""Lets this interpreter import the node's DistroML, and those of its requirements that are not installed.

A copy of this file is on a job's ``PYTHONPATH``, next to a table of module locations. Any Python 3 that the job starts
loads it, so it uses neither DistroML nor new syntax. Nothing is added to ``sys.path``: the requirements come from the
last import finder, so the user's own packages take precedence.
"""

import importlib.machinery
import importlib.util
import marshal
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from importlib.machinery import ModuleSpec
    from importlib.metadata import Distribution, DistributionFinder

    from _typeshed import ReadableBuffer
    from _typeshed.importlib import PathEntryFinderProtocol

TABLE = "modules.marshal"
"""The file that maps modules to folders.

It is not JSON, because importing ``json`` would shadow a script's own ``json.py`` and slow down every start.
"""
BYTECODE_VARIABLE = "DISTROML_BYTECODE_DIR"
"""Names a folder for the bytecode of the node's packages, if they are read-only.

``PYTHONPYCACHEPREFIX`` would also hide the bytecode that the job's own packages come with.
"""


class _Finder:
    """Finds top-level modules, and the metadata of their distributions, in the folder that is given for each name."""

    def __init__(self, folders: "dict[str, str]") -> None:
        self._folders = folders

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> "ModuleSpec | None":
        if name not in self._folders:
            return None
        return importlib.machinery.PathFinder.find_spec(name, [self._folders[name]])

    def find_distributions(self, context: "DistributionFinder.Context") -> "Iterator[Distribution]":
        """Yield a distribution only when queried by name, so version lookups work but pip does not list it."""
        folder = self._folders.get((context.name or "").lower().replace("-", "_"))
        if folder is not None and context.path is sys.path:
            there = type(context)(name=context.name, path=[folder])
            yield from importlib.machinery.PathFinder.find_distributions(there)


def _cache_bytecode(folders: "tuple[str, ...]", cache: str) -> None:
    """Write the bytecode of the modules below ``folders``, each of which ends with a slash, to ``cache``."""
    machinery = importlib.machinery

    class Loader(machinery.SourceFileLoader):
        def get_data(self, path: str) -> bytes:
            is_cached = str(path).endswith(".pyc") and os.path.exists(cache + str(path))
            return super().get_data(cache + str(path) if is_cached else path)

        def set_data(self, path: str, data: "ReadableBuffer", *, _mode: int = 0o666) -> None:
            super().set_data(cache + path, data)

    finder_for = machinery.FileFinder.path_hook(
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (Loader, machinery.SOURCE_SUFFIXES),
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    )

    def hook(path: str) -> "PathEntryFinderProtocol":
        if not os.path.join(path, "").startswith(folders):
            raise ImportError(path)
        return finder_for(path)

    sys.path_hooks.insert(0, hook)


def _load() -> None:
    here = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != here]
    with open(os.path.join(here, TABLE), "rb") as file:
        abi, ours, requirements = marshal.load(file)
    if abi in importlib.machinery.EXTENSION_SUFFIXES:
        sys.meta_path.insert(0, _Finder(ours))
        sys.meta_path.append(_Finder(requirements))
        if os.environ.get(BYTECODE_VARIABLE):
            folders = {os.path.join(ours["distroml"], "distroml"), *requirements.values()}
            with_slash = tuple(os.path.join(folder, "") for folder in folders)
            _cache_bytecode(with_slash, os.environ[BYTECODE_VARIABLE])

    hidden = importlib.machinery.PathFinder.find_spec(__name__)
    if hidden is not None and hidden.loader is not None:
        sys.modules[__name__] = module = importlib.util.module_from_spec(hidden)
        hidden.loader.exec_module(module)


if __name__ == "sitecustomize":
    _load()
