"""Looks up the syntax trees of functions and resolves their names, without running user code."""

from __future__ import annotations

import ast
import builtins
import inspect
import linecache
import sys
import sysconfig
import threading
from contextlib import suppress
from functools import lru_cache
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

from torch import nn

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.values.variables.user_code import is_user_code
from distroml.runtime.training.torch_compat import buffer_table, module_table, parameter_table

Definition = ast.FunctionDef | ast.Lambda
UNKNOWN: Final = object()
"""A sentinel for an object that static analysis cannot determine."""
MAX_PARSED_FILES = 8
_LIBRARIES = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_parsing = threading.Lock()


def definition_of(function: FunctionType) -> Definition | None:
    """Return a function's syntax tree, or None if its source is unavailable."""
    code = function.__code__
    linecache.lazycache(code.co_filename, function.__globals__)
    return _definitions(code.co_filename).get((code.co_firstlineno, code.co_name))


@lru_cache(MAX_PARSED_FILES)
def _definitions(file: str) -> dict[tuple[int, str], Definition]:
    definitions: dict[tuple[int, str], Definition] = {}
    with suppress(SyntaxError, ValueError):
        waiting: list[ast.AST] = [_parsed("".join(linecache.getlines(file)))]
        while waiting:
            node = waiting.pop()
            if isinstance(node, ast.FunctionDef):
                first = min([node.lineno, *(decorator.lineno for decorator in node.decorator_list)])
                definitions[first, node.name] = node
            elif isinstance(node, ast.Lambda):
                definitions[node.lineno, "<lambda>"] = node
            waiting += ast.iter_child_nodes(node)
    return definitions


def _parsed(text: str) -> ast.Module:
    """Parse source code under a lock, retrying once on ``SystemError``.

    Python 3.11 shares one depth counter among all parses, and fails if a garbage collection triggers another parse.
    """
    with _parsing:
        with suppress(SystemError):
            return ast.parse(text)
        return ast.parse(text)


def function_of(thing: object) -> tuple[FunctionType | None, object]:
    """Return the Python function behind a callable, without decorators, and the object that it is bound to."""
    if callable(thing) and not isinstance(thing, (nn.Module, type)) and not is_library(type(thing)):
        thing = thing.__call__
    bound = thing.__self__ if isinstance(thing, MethodType) else UNKNOWN
    function = thing.__func__ if isinstance(thing, MethodType) else thing
    if isinstance(function, FunctionType):
        function = inspect.unwrap(function)
    return function if isinstance(function, FunctionType) else None, bound


def is_library(thing: FunctionType | type) -> bool:
    """Return whether a function or a class is not the user's. Jobs of an older arithmetic go by its file's path alone."""
    if arithmetic_flags.reads_installed_adapters():
        return not is_user_code(thing.__module__)
    file = getattr(sys.modules.get(thing.__module__), "__file__", None)
    return file is None or file.startswith(_LIBRARIES)


def is_torch(thing: FunctionType | type) -> bool:
    """Return whether a function or class is defined in PyTorch."""
    return (thing.__module__ or "").partition(".")[0] == "torch"


def outer_name(function: FunctionType, name: str) -> object:
    """Resolve a non-local name in a function's closure, globals or builtins, or return ``UNKNOWN``."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    if name in cells:
        with suppress(ValueError):  # it has no value yet
            return cells[name].cell_contents
    return function.__globals__.get(name, vars(builtins).get(name, UNKNOWN))


def table_of(owner: object, name: str) -> dict[str, Any]:
    """Return the dict that stores an attribute: a module's buffers, parameters or children, or ``__dict__``."""
    if isinstance(owner, nn.Module):
        for table in (buffer_table(owner), parameter_table(owner), module_table(owner)):
            if name in table:
                return table
    return getattr(owner, "__dict__", {})


def attribute_of(owner: object, name: str) -> object:
    """Look up an attribute without calling properties. Return ``UNKNOWN`` if it cannot be resolved."""
    if owner is UNKNOWN:
        return UNKNOWN
    if not isinstance(owner, type) and name in (table := table_of(owner, name)):
        return table[name]
    found = (
        UNKNOWN if isinstance(owner, ModuleType) else inspect.getattr_static(owner, name, UNKNOWN)
    )
    if isinstance(found, (staticmethod, classmethod, FunctionType)):
        return getattr(owner, name)
    return found
