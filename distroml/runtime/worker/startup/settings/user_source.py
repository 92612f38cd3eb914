"""Searches the text of a job's own code."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from distroml.runtime.control.worker_side.user_code import loaded

_NOT_THE_USERS = frozenset(("distroml", *sys.stdlib_module_names))


def may_mention(adapter: object, pattern: str) -> bool:
    """Return whether the user's modules, or those of the adapter's classes, match a pattern or cannot be read."""
    names = {base.__module__ for base in type(adapter).__mro__}
    names = {name for name in names if name.partition(".")[0] not in _NOT_THE_USERS}
    if not names:
        return False
    try:
        files = {sys.modules[name].__file__ for name in names}
        files |= {getattr(module, "__file__", None) for module in loaded().modules.values()}
        return any(re.search(pattern, Path(file).read_text()) for file in files if file)
    except (OSError, KeyError, AttributeError, UnicodeError):
        return True
