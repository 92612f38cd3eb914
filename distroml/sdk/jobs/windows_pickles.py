"""Pickling between a Windows client and Linux nodes, which have different path classes and system modules."""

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
"""Portable names of the ``ntpath`` functions, by id. Otherwise a pickled ``os.path.join`` would use backslashes on the
node.
"""


def for_linux(value: object) -> tuple[Any, ...] | None:
    """Return a reduce tuple that unpickles a Windows path or OS function as its Linux equivalent, or None for other
    values.
    """
    if isinstance(value, PureWindowsPath) and isinstance(value, Path):
        return Path, (value.as_posix(),)
    if name := _IN_OS_PATH.get(id(value)):
        return pkgutil.resolve_name, (name,)
    if isinstance(value, BuiltinFunctionType) and value.__module__ == "nt":
        return pkgutil.resolve_name, (f"os:{value.__name__}",)
    return None


def loads(data: bytes) -> Any:
    """Unpickle data from a node. On Windows, ``PosixPath`` objects become ``PurePosixPath``."""
    return (_FromLinux if sys.platform == "win32" else pickle.Unpickler)(io.BytesIO(data)).load()


class _FromLinux(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> Any:
        if module.partition(".")[0] == "pathlib" and name == "PosixPath":
            return PurePosixPath
        return super().find_class(module, name)
