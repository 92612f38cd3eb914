"""A call of a function as files of a package, which ``call`` reads on the nodes."""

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
"""Which modules cloudpickle takes by value is a setting of the whole process."""


def is_function(job: types.JobView) -> bool:
    """Whether the API's document is of a job that calls a function."""
    return bool(job["spec"].get("script") == COMMAND)


def name_of(function: Callable[..., Any]) -> str:
    inner = _without_partial(function)
    return str(getattr(inner, "__name__", type(inner).__name__))


def with_script(package: Package) -> Package:
    """``package`` with the file that ``COMMAND`` runs."""
    return package.adding({call.SCRIPT_FILE: inspect.getsource(call).encode()})


def with_call(
    package: Package,
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    keep_errors: bool,
) -> Package:
    """``package`` with what ``COMMAND`` needs to call the function.

    Args:
        keep_errors: whether an exception is left in the job's folder.

    Raises:
        InvalidSpec: the arguments do not fit the function, or something cannot be pickled or is too large.
    """
    _check_arguments(function, args, kwargs)
    search_path = _search_path(package)
    try:
        with _by_value(_absent_module(function, package, search_path)):
            pickled = dumps((function, args, kwargs))
    except Exception as error:  # objects raise whatever they like when they are pickled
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
        """Our own modules, classes and functions are named so that nodes of older versions can load them."""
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
    """A local function, since those are pickled by value and so need nothing of ours on the node.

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
    """A pickle that nodes of every version can load."""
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
    """The directories of the code in which this process finds modules, such as ``src``."""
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
    """The function's module if nodes cannot import it, since it is neither part of the code nor a library."""
    module = sys.modules.get(getattr(_without_partial(function), "__module__", ""))
    file = getattr(module, "__file__", None)
    if module is None or file is None:
        return None
    libraries = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
    if any(Path(file).is_relative_to(library) for library in libraries):
        return None
    stems = [Path(place, *module.__name__.split(".")).as_posix() for place in search_path]
    goes_along = any(
        package.has(f"{stem}.py") or package.has(f"{stem}/__init__.py") for stem in stems
    )
    return None if goes_along else module


@contextlib.contextmanager
def _by_value(module: ModuleType | None) -> Iterator[None]:
    with _REGISTRY_LOCK, contextlib.ExitStack() as undo:
        if module and module.__name__ not in cloudpickle.list_registry_pickle_by_value():
            cloudpickle.register_pickle_by_value(module)
            undo.callback(cloudpickle.unregister_pickle_by_value, module)
        yield


def _without_partial(function: Callable[..., Any]) -> Callable[..., Any]:
    return _without_partial(function.func) if isinstance(function, functools.partial) else function
