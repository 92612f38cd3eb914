"""Distinguishes the user's own code from libraries, in paths and on the stack."""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # importing typing would cost every script 10 ms
if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

_HERE = os.path.dirname(__file__) + os.sep
_STANDARD = os.path.dirname(os.__file__) + os.sep
_DISTROML = os.path.normpath(os.path.join(_HERE, "..", "..", "..")) + os.sep


def is_library(path: str) -> bool:
    """Whether a file is part of Python or of an installed package."""
    installed = "/site-packages/" in path or "/dist-packages/" in path
    return installed or path.startswith((_STANDARD, _DISTROML, "<frozen "))


def files() -> Iterator[str]:
    """The files of the functions that are running, the innermost first, without those of this folder."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not frame.f_code.co_filename.startswith(_HERE):
            yield frame.f_code.co_filename
        frame = frame.f_back


def is_importing() -> bool:
    """Whether what happens now is part of importing a library, and nothing that the user's code asked for by itself."""
    for path in files():
        if path.startswith("<frozen importlib"):
            return True
        if not is_library(path):
            return False
    return False


def is_within(*modules: str) -> bool:
    """Whether one of these modules of the standard library is running, by itself or through others of it."""
    wanted = tuple(_STANDARD + name for name in modules)
    for path in files():
        if path.startswith(wanted):
            return True
        if not _is_standard(path):
            return False
    return False


def is_user() -> bool:
    """Whether the user's own code has called into the standard library."""
    return not is_library(next((path for path in files() if not _is_standard(path)), _STANDARD))


def _is_standard(path: str) -> bool:
    return path.startswith((_STANDARD, "<frozen ")) and "/site-packages/" not in path
