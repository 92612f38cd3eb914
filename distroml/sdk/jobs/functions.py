"""Packaging of a function call as files of a job's code, which the script ``call`` executes on the nodes."""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import io
import json
import os
import pkgutil
import site
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

import cloudpickle

from distroml._moved import PICKLED_AS
from distroml.client.code.package import Package
from distroml.common.text.sizes import size
from distroml.errors import InvalidSpec
from distroml.model import trees
from distroml.sdk.jobs import call, windows_pickles

if TYPE_CHECKING:
    from distroml.client import types

COMMAND: Final = f"python {call.SCRIPT_FILE}"
_REGISTRY_LOCK: Final = threading.Lock()
"""The lock for cloudpickle's process-wide registry of modules that are pickled by value."""


def is_function(job: types.JobView) -> bool:
    """Return whether a job runs a submitted function."""
    return bool(job["spec"].get("script") == COMMAND)


def name_of(function: Callable[..., Any]) -> str:
    inner = _without_partial(function)
    return str(getattr(inner, "__name__", type(inner).__name__))


def with_script(package: Package) -> Package:
    """Return ``package`` with the script that ``COMMAND`` runs added."""
    return package.adding({call.SCRIPT_FILE: inspect.getsource(call).encode()})


def with_call(
    package: Package,
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    keep_errors: bool,
) -> Package:
    """Return ``package`` with the pickled function, its arguments and the call's settings added.

    Args:
        keep_errors: whether ranks pickle the function's exception into the job's folder, for ``Job.result`` to raise.

    Raises:
        InvalidSpec: the arguments do not fit the function, or something cannot be pickled or is too large.
    """
    _check_arguments(function, args, kwargs)
    search_path = _search_path(package)
    try:
        with _by_value(_absent_module(function, package, search_path)):
            pickled = dumps((function, args, kwargs))
    except Exception as error:  # pickling can raise any exception
        raise InvalidSpec(
            f"{name_of(function)} cannot be sent: {error}. Its arguments and the global variables that it uses are sent with it; make "
            "open files, locks and connections inside the function."
        ) from error
    if package.tree.size_bytes + len(pickled) > trees.MAX_CODE_BYTES:
        raise InvalidSpec(
            f"{name_of(function)} has {size(len(pickled))} with its arguments and the global variables that it uses, and the "
            f"limit for all code is {size(trees.MAX_CODE_BYTES)}. Load data inside the function."
        )
    settings = {"python": call.python_version(), "path": search_path, "keep_errors": keep_errors}
    return package.adding(
        {
            call.SETTINGS_FILE: json.dumps(settings).encode(),
            call.CALL_FILE: pickled,
        }
    )


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, value: object) -> Any:
        """Pickle DistroML's own modules, classes and functions under names that nodes of older versions can load."""
        if sys.platform == "win32" and (reduced := windows_pickles.for_linux(value)):
            return reduced
        if isinstance(value, ModuleType) and value.__name__.startswith("distroml."):
            return _importer(), (value.__name__,)
        if (
            isinstance(value, (type, FunctionType))
            and "<" not in value.__qualname__
            and (module := PICKLED_AS.get(value.__module__))
        ):
            return pkgutil.resolve_name, (f"{module}:{value.__qualname__}",)
        return super().reducer_override(value)


@functools.cache
def _importer() -> Callable[[str], ModuleType]:
    """Return a function that imports a module, or substitutes an empty one for a missing DistroML module.

    It is a local function, so it is pickled by value and needs nothing from the node's DistroML.

    cloudpickle makes a function that uses ``distroml`` import each loaded submodule whose name it mentions:
    ``self.model`` and ``torchvision.datasets`` are enough for ``distroml.model.datasets``, which older versions lack.
    """

    def import_or_empty(name: str) -> ModuleType:
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if not (error.name or "").startswith("distroml."):
                raise
            return ModuleType(name)

    return import_or_empty


def dumps(value: object) -> bytes:
    """Pickle ``value`` with cloudpickle, using names for DistroML's objects that older nodes can also load."""
    pickled = io.BytesIO()
    _Pickler(pickled).dump(value)
    return pickled.getvalue()


def _check_arguments(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    try:
        signature = inspect.signature(function, follow_wrapped=False)
    except ValueError:  # some built-in functions have none
        return
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        raise InvalidSpec(
            f"{name_of(function)}{signature} cannot be called with these arguments: {error}."
        ) from None


def _search_path(package: Package) -> list[str]:
    """Return the entries of ``sys.path`` that lie in the uploaded code, such as ``src``, relative to its root."""
    places = [Path(os.path.realpath(place)) for place in sys.path]
    inside = [
        place.relative_to(package.root).as_posix()
        for place in places
        if place.is_relative_to(package.root)
    ]
    return [path for path in dict.fromkeys([*inside, "."]) if path == "." or package.has(path)]


def _absent_module(
    function: Callable[..., Any], package: Package, search_path: Sequence[str]
) -> ModuleType | None:
    """Return the function's module if nodes cannot import it, or else None.

    Nodes are assumed to have only the uploaded code and the installed libraries.
    """
    module = sys.modules.get(getattr(_without_partial(function), "__module__", ""))
    file = getattr(module, "__file__", None)
    if module is None or file is None:
        return None
    libraries = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
    if any(Path(file).is_relative_to(library) for library in libraries):
        return None
    stems = [Path(place, *module.__name__.split(".")).as_posix() for place in search_path]
    is_uploaded = any(
        package.has(f"{stem}.py") or package.has(f"{stem}/__init__.py") for stem in stems
    )
    return None if is_uploaded else module


@contextlib.contextmanager
def _by_value(module: ModuleType | None) -> Iterator[None]:
    with _REGISTRY_LOCK, contextlib.ExitStack() as undo:
        if module and module.__name__ not in cloudpickle.list_registry_pickle_by_value():
            cloudpickle.register_pickle_by_value(module)
            undo.callback(cloudpickle.unregister_pickle_by_value, module)
        yield


def _without_partial(function: Callable[..., Any]) -> Callable[..., Any]:
    return _without_partial(function.func) if isinstance(function, functools.partial) else function
