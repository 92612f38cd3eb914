"""Observes the loops that a drilled script is in when it makes or steps an optimizer.

It only reads variables, and runs none of the script's code. ``distroml.local_cluster.drill.patch.stacks`` describes
the records.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import io
import itertools
import json
import os
import sys
import warnings
import weakref
from types import GeneratorType

from ..callers import frames, is_library, is_standard, module_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType
    from typing import Any

MAX_OPTIMIZERS, MAX_UPDATES = 4, 16_384
"""The number of optimizers that are observed, and of updates for each."""
MAX_PARTS = 4
"""The number of a container's items that identify it."""
_WITHOUT_LOOPS = ("torch", "distroml", "_distroml_inside")
_STARTERS = ("multiprocessing.process", "threading")
"""The modules beyond which a stack is that of another process, or has no script."""
_MISSING = object()
_CO_OPTIMIZED = 1
_OWN_REFERENCES = 3
"""The references to a frame's variables that the script has no part in: the frame's, ours and ``getrefcount``'s."""


class Observer:
    """A writer of one process's stacks to the file ``path``. It names the files in the folder ``code`` relative to that."""

    def __init__(self, path: str, code: str) -> None:
        self._path, self._code, self._folder = path, code, os.getcwd()
        self._updates: dict[int, int] = {}
        self._made: list[int] = []
        self._serials: dict[int, tuple[weakref.ref[Any], int]] = {}
        """The objects that were seen, by id. Python gives a batch the id of an earlier one."""
        self._numbers = itertools.count()

    def made(self, optimizer: object) -> None:
        """Record the stack if ``optimizer`` is one of the first to be made."""
        if id(optimizer) not in self._made and len(self._made) < MAX_OPTIMIZERS:
            self._made.append(id(optimizer))
            self._record(None, 0)

    def updated(self, key: int, step: int) -> None:
        """Record the stack after an update in ``step`` by the optimizer that ``key`` stands for."""
        if key in self._updates or len(self._updates) < MAX_OPTIMIZERS:
            self._updates[key] = self._updates.get(key, 0) + 1
            if self._updates[key] <= MAX_UPDATES:
                self._record(key, step)

    def _record(self, key: int | None, step: int) -> None:
        with contextlib.suppress(Exception):  # an observation must not fail the run
            self._serials = {
                at: pair for at, pair in self._serials.items() if pair[0]() is not None
            }
            frames = [self._describe(frame) for frame in _frames()][::-1]
            stack = {"optimizer": key, "step": step, "frames": frames}
            with io.FileIO(self._path, "a") as file:
                file.write(json.dumps(stack).encode() + b"\n")

    def _describe(self, frame: FrameType) -> dict[str, Any]:
        code = frame.f_code
        path = os.path.realpath(os.path.join(self._folder, code.co_filename))
        is_expression = code.co_name.startswith("<") and code.co_name != "<module>"
        loops, names = ((), ()) if is_expression else _loops_around(path, frame.f_lineno)
        variables = _variables(frame)
        found = {name: _look_up(name, variables) for name in names}
        found = {name: value for name, value in found.items() if value is not _MISSING}
        iterators = list(_iterators(variables))
        return {
            "file": self._name(path),
            "module": _import_name(frame.f_globals),
            "line": frame.f_lineno,
            "package": module_of(frame).partition(".")[0],
            "is_library": is_library(code.co_filename),
            "loops": loops,
            "values": {name: self._mark(value) for name, value in found.items()},
            "lengths": {
                name: len(value)
                for name, value in found.items()
                if type(value) in (list, tuple, dict, set)
            },
            "iterators": {name: self._mark(value) for name, value, _ in iterators},
            "passes": [name for name, value, _ in iterators if _is_of_loader(value)],
            "owners": {
                name: (self._name(os.path.realpath(module["__file__"])), _import_name(module))
                for name, _, owner in iterators
                if (module := _globals_of_class(owner)).get("__file__")
            },
        }

    def _name(self, path: str) -> str:
        return os.fsencode(_relative(path, self._code)).decode(errors="replace")

    def _mark(self, value: Any, depth: int = 2) -> int | str:
        """Return a small value that differs if a variable holds another item than before."""
        kind = type(value)
        if kind is int and value.bit_length() < 64:
            return int(value)
        if value is None or kind in (str, float, bool):
            return ascii(value[-80:] if kind is str else value)
        if kind in (list, tuple, dict) and depth:
            parts = itertools.islice(value.values() if kind is dict else value, MAX_PARTS)
            return f"[{' '.join(str(self._mark(part, depth - 1)) for part in parts)}]"
        if any(base.__name__ == "Optimizer" for base in kind.__mro__):
            return "optimizer"
        if id(value) not in self._serials:
            try:
                self._serials[id(value)] = weakref.ref(value), next(self._numbers)
            except TypeError:
                return ascii(value) if kind.__module__ == "numpy" else f"@{id(value)}"
        return f"#{self._serials[id(value)][1]}"


def dotted(node: ast.AST) -> str:
    """Return the text of a variable or of its attribute, such as ``args.epochs``, or else an empty string."""
    if isinstance(node, ast.Attribute):
        return f"{owner}.{node.attr}" if (owner := dotted(node.value)) else ""
    return node.id if isinstance(node, ast.Name) else ""


def parse(source: str | bytes) -> ast.Module:
    """Parse a file without repeating its warnings."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return ast.parse(source)


def _frames() -> Iterator[FrameType]:
    for frame in frames():
        if module_of(frame) in _STARTERS:
            return
        package = module_of(frame).partition(".")[0]
        if package not in _WITHOUT_LOOPS and not is_standard(frame.f_code.co_filename):
            yield frame


@functools.lru_cache(1024)
def _relative(path: str, folder: str) -> str:
    """Return ``path`` relative to ``folder`` if it lies there. The script may see that folder at a mount point."""
    parent = path
    while parent != (parent := os.path.dirname(parent)):
        with contextlib.suppress(OSError):
            if os.path.samefile(parent, folder):
                return os.path.relpath(path, parent)
    return path


@functools.lru_cache(64)
def _tree(path: str) -> ast.Module:
    try:
        with io.FileIO(path) as file:
            return parse(file.readall())
    except (OSError, SyntaxError, ValueError):  # such as the code of ``python -c``
        return parse("")


@functools.lru_cache(1024)
def _loops_around(path: str, line: int) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """Return the lines of the loops around ``line`` in its function, and the variables that their headers name."""
    loops: list[ast.For | ast.While] = []
    for node in ast.walk(_tree(path)):  # outer nodes come first
        if not isinstance(node, (ast.For, ast.While, ast.FunctionDef, ast.AsyncFunctionDef)):
            continue
        if node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0):
            loops = [*loops, node] if isinstance(node, (ast.For, ast.While)) else []
    headers = [
        part
        for loop in loops
        for part in ((loop.target, loop.iter) if isinstance(loop, ast.For) else (loop.test,))
    ]
    names = {dotted(node) for header in headers for node in ast.walk(header)}
    return tuple(loop.lineno for loop in loops), tuple(names - {""})


def _variables(frame: FrameType) -> dict[str, Any]:
    own = frame.f_locals
    variables = {**frame.f_globals, **own}
    # Before Python 3.13, a function's dict is a copy that would keep its tensors alive. The script may hold it too.
    is_copy = sys.version_info < (3, 13) and frame.f_code.co_flags & _CO_OPTIMIZED
    if is_copy and sys.getrefcount(own) <= _OWN_REFERENCES:
        own.clear()
    return variables


def _look_up(name: str, variables: dict[str, Any]) -> Any:
    first, *attributes = name.split(".")
    value = variables.get(first, _MISSING)
    for attribute in attributes:
        value = _attributes(value).get(attribute, _MISSING)
    return value


def _attributes(value: object) -> dict[str, Any]:
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except Exception:
        return {}


def _iterators(variables: dict[str, Any]) -> Iterator[tuple[str, object, object]]:
    """Yield the variables that hold iterators other than files, and such attributes of variables with their owners."""
    for name, value in variables.items():
        is_code = issubclass(type(value), (type, type(sys)))
        members = () if is_code else _attributes(value).items()
        for path, held in ((name, value), *((f"{name}.{key}", part) for key, part in members)):
            is_the_loop = type(held) is GeneratorType and held.gi_running
            if hasattr(type(held), "__next__") and not (
                is_the_loop or hasattr(type(held), "write")
            ):
                yield path, held, None if held is value else value


def _is_of_loader(iterator: object) -> bool:
    """Return whether an iterator is a pass over a ``DataLoader``, which a snapshot finds by itself."""
    return any(
        str(base.__module__).startswith("torch.utils.data.") for base in type(iterator).__mro__
    )


def _globals_of_class(owner: object) -> dict[str, Any]:
    module = type(owner).__module__
    is_own = owner is not None and str(module).partition(".")[0] not in _WITHOUT_LOOPS
    return _attributes(sys.modules.get(module)) if is_own else {}


def _import_name(names: dict[str, Any]) -> str:
    """Return the name by which a module was imported, given its globals. That of a script is empty."""
    name = str(getattr(names.get("__spec__"), "name", None) or names.get("__name__"))
    return "" if name == "__main__" else name
