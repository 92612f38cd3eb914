"""Pickles between a client on Windows and nodes on Linux, each of which lacks the other's paths and system modules."""

from __future__ import annotations

import io
import ntpath
import pickle
import pkgutil
import posixpath
import sys
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import BuiltinFunctionType
from typing import Any, Final

_IN_OS_PATH: Final = {
    id(function): f"os.path:{name}"
    for name in posixpath.__all__
    if callable(function := getattr(ntpath, name, None))
} | {id(ntpath): "os.path"}
"""After ``from os.path import join``, a function would bring the ``join`` of Windows along, and make paths with backslashes."""


def for_linux(value: object) -> tuple[Any, ...] | None:
    """How to pickle what stands for "this system's", so that it is the node's. None for all else."""
    if isinstance(value, PureWindowsPath) and isinstance(value, Path):
        return Path, (value.as_posix(),)
    if name := _IN_OS_PATH.get(id(value)):
        return pkgutil.resolve_name, (name,)
    if isinstance(value, BuiltinFunctionType) and value.__module__ == "nt":
        return pkgutil.resolve_name, (f"os:{value.__name__}",)
    return None


def loads(data: bytes) -> Any:
    """What a node has pickled. On Windows its paths become pure ones."""
    return (_FromLinux if sys.platform == "win32" else pickle.Unpickler)(io.BytesIO(data)).load()


class _FromLinux(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> Any:
        if module.partition(".")[0] == "pathlib" and name == "PosixPath":
            return PurePosixPath
        return super().find_class(module, name)
