"""Makes a process that was forked with everything loaded look like one that runs the user's own program.

``sys`` and ``__main__`` look as they would after ``python -m MODULE``, without options, in the
job's code or else the node's working directory; except that the entry module is imported, so what
it guards by ``if __name__ == "__main__"`` does not run.
"""

from __future__ import annotations

import contextlib
import os
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, TextIO

BUILT_IN = "distroml.runtime.training.adapter.builtin.adapter"
STREAMS = (("stdin", 0, "r"), ("stdout", 1, "w"), ("stderr", 2, "w"))


def start_in(code_dir: Path | None, python_path: str) -> None:
    """Set the working directory and ``sys.path`` as if Python had started in ``code_dir`` with this ``PYTHONPATH``."""
    folders = [folder for folder in python_path.split(os.pathsep) if folder]
    if code_dir is not None:
        os.chdir(code_dir)
        os.environ["PWD"] = str(code_dir)
        folders.insert(0, os.curdir)
        # A project's environment names its package relative to the code.
        sys.path[:] = map(os.path.abspath, sys.path)
    sys.path[:0] = map(os.path.abspath, folders)


def run_as(entrypoint: str | None) -> None:
    """Set ``sys.argv`` and ``__main__`` as if the module of ``entrypoint`` (``package.module:Class``) ran with ``-m``."""
    name = entrypoint.partition(":")[0] if entrypoint else BUILT_IN
    spec = None
    with contextlib.suppress(Exception):  # the import will say what is wrong
        spec = find_module(name)
    path = spec.origin if spec is not None and spec.has_location and spec.origin else name
    sys.argv = [path]
    sys.orig_argv = [sys.executable, "-m", name]
    sys.modules["__main__"] = _main_module(name, path, spec)


def find_module(name: str) -> ModuleSpec | None:
    """Find a module's spec without importing its parent packages, unlike ``importlib.util.find_spec``."""
    spec, path = None, None
    parts = name.split(".")
    for count in range(1, len(parts) + 1):
        spec = _find(".".join(parts[:count]), path)
        if spec is None:
            return None
        path = spec.submodule_search_locations
    return spec


def _find(name: str, path: Any) -> ModuleSpec | None:
    for finder in sys.meta_path:
        spec = finder.find_spec(name, path)
        if spec is not None:
            return spec
    return None


def _main_module(name: str, path: str, spec: ModuleSpec | None) -> ModuleType:
    """Create a ``__main__`` that forwards attribute lookups to the entry module, once that is imported."""

    def forward(attribute: str) -> Any:
        entry = sys.modules.get(name)
        if entry is None or attribute.startswith("__"):
            raise AttributeError(f"module '__main__' has no attribute {attribute!r}")
        return getattr(entry, attribute)

    main = ModuleType("__main__")
    main.__file__, main.__spec__ = path, spec
    main.__package__ = spec.parent if spec is not None else None
    main.__dict__["__getattr__"] = forward
    return main


def open_streams() -> None:
    """Set up the standard streams on descriptors 0 to 2, with line-buffered UTF-8 output."""
    for name, descriptor, mode in STREAMS:
        stream: Any = getattr(sys, name)
        if stream is None:  # the node was started without
            stream = open(descriptor, mode, closefd=False)  # noqa: SIM115
        if mode == "w":
            # The log is UTF-8 whatever the node's locale says, and a lone surrogate must not end a training.
            stream.reconfigure(encoding="utf-8", errors="backslashreplace", line_buffering=True)
        _set_stream(name, stream)


def _set_stream(name: str, stream: TextIO) -> None:
    setattr(sys, name, stream)
    setattr(sys, f"__{name}__", stream)
