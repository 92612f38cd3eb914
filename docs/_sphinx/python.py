"""The Python reference: exactly the names whose compatibility is tested, with their docstrings."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Iterator
from typing import Any, get_type_hints

from sphinx.pycode import ModuleAnalyzer

import distroml
from distroml.runtime.datasets.reading.batches import Batches
from distroml.runtime.datasets.reading.dataset import Dataset
from docs._sphinx.markdown import docstring
from tests.compat.surface.names import MODULES, Entries, record


def python() -> Iterator[str]:
    entries = record()
    for name in MODULES:
        module = importlib.import_module(name)
        yield f"## {name}"
        yield from _members(name, module, entries)
    for name, (origin, kind) in _instances().items():
        yield f"## {name}"
        yield origin
        yield _description(kind)
        yield from _members(name, kind, entries)


def _instances() -> dict[str, tuple[str, type]]:
    """Objects that users get but never construct, by their usual variable name."""
    adapter = distroml.FrameworkAdapter
    dist = get_type_hints(adapter.set_up)["dist"]
    return {
        "run": ("Returned by `distroml.elastic`.", get_type_hints(distroml.elastic)["return"]),
        "dataset": ("Returned by `distroml.dataset`.", Dataset),
        "dataset.batches()": ("Returned by `dataset.batches`.", Batches),
        "dist": ("Passed to `FrameworkAdapter.set_up`.", dist),
        "dist.group": ("The group of all ranks.", get_type_hints(dist.group.fget)["return"]),
        "plan": (
            "Passed to `FrameworkAdapter.init_distributed`.",
            get_type_hints(adapter.init_distributed)["plan"],
        ),
    }


def _members(path: str, owner: Any, entries: Entries, *, is_nested: bool = False) -> Iterator[str]:
    for full, entry in entries.items():
        parent, _, name = full.rpartition(".")
        if parent != path:
            continue
        value = getattr(owner, name, None)
        signature = entry.get("call") or entry.get("override") or ""
        kind = _kind(owner, value, entry)
        body = [_description(value) if kind != "attribute" else _attribute(owner, name)]
        if bases := entry.get("is"):
            body.append(f"Subclass of `{bases[0]}`.")
        if values := entry.get("values"):
            body.append(", ".join(f"`{key} = {one!r}`" for key, one in values.items()))
        if kind in ("class", "exception"):
            body += _members(full, value, entries, is_nested=True)
        shown = name if is_nested else full.replace("()", "")
        fence = "````" if is_nested else "`````"
        head = f"{fence}{{py:{kind}}} {shown}{signature.removeprefix('async ')}"
        if signature.startswith("async "):
            head += "\n:async:"
        yield "\n\n".join([head, *filter(None, body), fence])


def _kind(owner: Any, value: Any, entry: dict[str, Any]) -> str:
    if not entry:
        return "attribute"
    if inspect.isclass(value):
        return "exception" if issubclass(value, BaseException) else "class"
    return "function" if inspect.ismodule(owner) else "method"


def _description(value: Any) -> str:
    text = value.__doc__ if inspect.isclass(value) else inspect.getdoc(value)
    return docstring(inspect.cleandoc(text or ""))


def _attribute(owner: Any, name: str) -> str:
    """The docstring of a property, or the string that follows an assignment."""
    value = inspect.getattr_static(owner, name, None)
    if inspect.isclass(owner) and hasattr(value, "__get__") and value.__doc__:
        return _description(value)
    places = (
        [(one.__module__, one.__qualname__) for one in owner.__mro__]
        if inspect.isclass(owner)
        else [(owner.__name__, "")]
    )
    for module, scope in places:
        if module.startswith("distroml"):
            documented = ModuleAnalyzer.for_module(module).find_attr_docs()
            if lines := documented.get((scope, name)):
                return docstring("\n".join(lines).strip())
    return ""
