"""Finds calls of DistroML's functions in the script's source, for decisions that precede those calls."""

from __future__ import annotations

import linecache
import re
import sys

from distroml.runtime.training.state.values.variables.user_code import globals_of, is_user_code


def calls(*functions: str) -> bool:
    """Return whether the source of the script's loaded modules calls one of these functions of ``distroml``."""
    names = "|".join(functions)
    call = re.compile(rf"\bdistroml\.({names})\(|\bfrom distroml import [\w\s,(]*\b({names})\b")
    modules = (module for name, module in list(sys.modules.items()) if is_user_code(name))
    files = (str(globals_of(module).get("__file__")) for module in modules)
    return any(call.search("".join(linecache.getlines(file))) for file in files)
