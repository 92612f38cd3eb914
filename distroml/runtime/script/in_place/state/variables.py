"""State that nobody has declared: globals, attributes and closures of the user's code.

A counter may act long after a recovery, when no comparison with the lost rank is possible any more. So all variables are found
at the first top and watched from there on. A new process makes those that never change by itself; all others are carried.
"""

from __future__ import annotations

import functools
import itertools
import operator
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from types import CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from distroml.errors import DistroMLError
from distroml.runtime.script.elastic.snapshots.randomness import set_state, state_of
from distroml.runtime.script.in_place.state import pickling
from distroml.runtime.script.inside.callers import is_library
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.user_generators import GENERATORS
from distroml.runtime.training.state.values.tensor_bytes import tensor_view, why_not_storable

MAX_SCOPES = 20_000
MAX_DEPTH = 5
"""Of containers within containers."""
MAX_COMPARED_ITEMS = 4096
"""Of a longer container, such as a dataset, only the length and a sample are watched."""
MAX_SEARCHED_ITEMS, SAMPLED_ITEMS = 64, 8
"""The items of a container up to the first length are all looked into, and of a longer one a sample."""
MAX_COMPARED_BYTES, SAMPLED_ELEMENTS = 16 * 1024, 64
"""The same for tensors and arrays."""
_SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))
_MAPPINGS = (dict, defaultdict, OrderedDict, Counter)
_CONTAINERS = frozenset((*_MAPPINGS, list, tuple, set, frozenset, deque))
_VALUE_PACKAGES = frozenset(
    "argparse array builtins collections datetime decimal fractions itertools numpy pathlib random types".split()  # noqa: SIM905
)
"""Their objects are whole in a pickle, or refuse to be in one."""
_OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_ABSENT = ...


@dataclass
class _Scope:
    """The variables of one module, class, object or closure."""

    path: str
    read: Callable[[], Mapping[str, Any]]
    write: Callable[[str, Any], None]
    ignored: Collection[str]
    first: dict[str, Any] = field(default_factory=dict)
    latest: tuple[Any, ...] = ()
    changed: dict[str, None] = field(default_factory=dict)

    def counts(self, name: str) -> bool:
        return isinstance(name, str) and name not in self.ignored and not name.startswith("__")

    def look(self) -> None:
        """Note the variables that were assigned."""
        now = self.read()
        if len(now) == len(self.latest) and all(map(operator.is_, now.values(), self.latest)):
            return
        now = dict(now)
        self.latest = tuple(now.values())
        for name in now.keys() | self.first.keys():
            before, value = self.first.get(name, _ABSENT), now.get(name, _ABSENT)
            is_equal = type(value) in _SCALARS and type(value) is type(before) and value == before
            if value is not before and not is_equal and self.counts(name):
                self.changed[name] = None


class Variables:
    """Those that can be reached from ``roots`` and from the script's main module.

    Args:
        kept: objects whose state is kept in another way, by a name that is the same in each process.
        ignored: names of variables to leave out.

    Raises:
        DistroMLError: there are too many.
    """

    def __init__(
        self, roots: Mapping[str, object], kept: Mapping[str, object], ignored: Collection[str]
    ) -> None:
        self._ignored = frozenset(ignored)
        self._scopes: dict[str, _Scope] = {}
        self._objects = dict(kept)
        self._paths = {id(thing): path for path, thing in kept.items()}
        self._checks: list[tuple[_Scope, str, Callable[[], bool]]] = []
        """Each tells that the contents of a variable are as they were."""
        self._unsearched: deque[_Scope] = deque()
        for path, thing in roots.items():
            self._enter(thing, path, is_root=True)
        self._enter(sys.modules["__main__"], "__main__", is_root=True)
        while self._unsearched:
            scope = self._unsearched.popleft()
            for name, value in scope.first.items():
                if scope.counts(name):
                    checks = self._search(value, f"{scope.path}.{name}", depth=0)
                    self._checks += [(scope, name, check) for check in checks]

    def changed(self, refer_to_large: pickling.Refer) -> bytes:
        """The variables that have changed since the first top.

        Raises:
            DistroMLError: one of them cannot be given to another process; names it.
        """
        for scope, name, is_unchanged in self._checks:
            if name not in scope.changed and not is_unchanged():
                scope.changed[name] = None
        found = {}
        for scope in self._scopes.values():
            scope.look()
            for name in scope.changed:
                if _matters(value := scope.read().get(name, _ABSENT)):
                    found[scope.path, name] = value
        refer = functools.partial(self._refer, refer_to_large)
        try:
            return pickling.dumps(found, refer)
        except Exception:
            for (path, name), value in found.items():
                try:
                    pickling.dumps(value, refer)
                except Exception as error:
                    raise DistroMLError(
                        f"{path}.{name} changes during training, and cannot be given to a new process ({error})"
                    ) from None
            raise

    def restore(self, data: bytes, find_large: Callable[[Any], object]) -> None:
        """Undo ``changed``, in place where that is possible: the script may have several references to one list."""

        def find(key: Hashable) -> object:
            return self._objects[key] if isinstance(key, str) else find_large(key)

        for (path, name), saved in pickling.loads(data, find).items():
            if path not in self._scopes:
                raise DistroMLError(f"the new process has no {path}")
            scope = self._scopes[path]
            scope.changed[name] = None
            live = scope.read().get(name, _ABSENT)
            if saved is not _ABSENT and (value := self._updated(live, saved)) is not live:
                scope.write(name, value)

    def _refer(self, refer_to_large: pickling.Refer, thing: Any) -> Hashable | None:
        if id(thing) in self._paths:
            return self._paths[id(thing)]
        if isinstance(thing, Tensor):
            return refer_to_large(thing)
        if not _is_value(thing):
            raise DistroMLError(f"it holds a {type(thing).__name__}")
        return None

    def _updated(self, live: Any, saved: Any) -> Any:
        if isinstance(live, Tensor) and isinstance(saved, Tensor):
            # An optimizer may refer to a parameter. Any other tensor is replaced, since its memory may be a weight's.
            is_alike = (live.shape, live.dtype) == (saved.shape, saved.dtype)
            if is_alike and isinstance(live, nn.Parameter) and id(live) not in self._paths:
                live.data.copy_(saved)
                return live
        elif type(live) is not type(saved) or live is saved:
            return saved
        elif isinstance(live, GENERATORS):
            set_state(live, state_of(saved))
            return live
        elif type(live) in _MAPPINGS:
            items = {key: self._updated(live.get(key), value) for key, value in saved.items()}
            live.clear()
            for key, value in items.items():
                live[key] = value
            return live
        elif type(live) in (list, deque, set):
            live.clear()
            (live.update if isinstance(live, set) else live.extend)(saved)
            return live
        return saved

    # --- finding them ------------------------------------------------------------------------------------------

    def _search(self, value: Any, path: str, depth: int) -> Iterator[Callable[[], bool]]:
        """Enter the scopes within ``value``, and yield the checks of what it holds by itself."""
        kind = type(value)
        if kind in _SCALARS or id(value) in self._paths or depth > MAX_DEPTH:
            return
        if kind in _CONTAINERS:
            if kind not in (tuple, frozenset):
                yield _same_items(value)
            for at, item in enumerate(_sample(value)):
                yield from self._search(item, f"{path}[{at}]", depth + 1)
        elif (summary := _summary_of(value)) is not None:
            first = summary(value)
            yield lambda: summary(value) == first
        elif kind is MethodType:
            yield from self._search((value.__self__, value.__func__), path, depth)
        elif kind is functools.partial:
            yield from self._search((value.func, value.args, value.keywords), path, depth)
        elif kind in (staticmethod, classmethod):
            yield from self._search(value.__func__, path, depth)
        elif issubclass(kind, DataLoader):
            parts = [vars(value).get(name) for name in ("dataset", "collate_fn", "sampler")]
            yield from self._search(tuple(parts), path, depth)
        else:
            self._enter(value, path)
            if kind is FunctionType and id(value) in self._paths:
                yield from self._search(value.__defaults__, path, depth)

    def _enter(self, thing: Any, path: str, *, is_root: bool = False) -> None:
        if id(thing) in self._paths or not (is_root or _has_variables(thing)):
            return
        self._paths[id(thing)], self._objects[path] = path, thing
        kind = type(thing)
        if issubclass(kind, type):
            self._add(path, lambda: vars(thing), functools.partial(setattr, thing))
            self._enter_code(thing.__mro__[1:], thing.__module__)
        elif issubclass(kind, nn.Module):
            self._add_dict(path, vars(thing), _OF_EVERY_MODULE)
            self._enter_parts(thing, path)
        elif hasattr(kind, "__slots__") and not hasattr(thing, "__dict__"):
            self._add(path, functools.partial(_slots_of, thing), functools.partial(setattr, thing))
        elif hasattr(thing, "__dict__"):
            self._add_dict(path, vars(thing))
        if kind is FunctionType:
            for name, cell in zip(thing.__code__.co_freevars, thing.__closure__ or (), strict=True):
                self._add_cell(path, name, cell)
            self._enter_code((), thing.__module__)
        self._enter_code([kind], None)

    def _enter_code(self, classes: Iterable[type], module: str | None) -> None:
        for kind in classes:
            self._enter(kind, f"{kind.__module__}:{kind.__qualname__}")
        if module in sys.modules:
            self._enter(sys.modules[module], module)

    def _enter_parts(self, module: nn.Module, path: str) -> None:
        for name, child in torch_compat.module_table(module).items():
            self._enter(child, f"{path}.{name}")
        tables = torch_compat.parameter_table(module), torch_compat.buffer_table(module)
        for name, table in zip(("parameters", "buffers"), tables, strict=True):
            if any(one is not None and id(one) not in self._paths for one in table.values()):
                self._add_dict(f"{path}.{name}", table)

    def _add_cell(self, path: str, name: str, cell: CellType) -> None:
        def read() -> dict[str, Any]:
            with suppress(ValueError):  # it is empty
                return {name: cell.cell_contents}
            return {}

        if id(cell) not in self._paths:
            path = f"{path}(closure of {name})"
            self._paths[id(cell)], self._objects[path] = path, cell
            self._add(path, read, lambda _, value: setattr(cell, "cell_contents", value))

    def _add_dict(self, path: str, names: dict[str, Any], ignored: Collection[str] = ()) -> None:
        self._add(path, lambda: names, names.__setitem__, ignored)

    def _add(
        self,
        path: str,
        read: Callable[[], Mapping[str, Any]],
        write: Callable[[str, Any], None],
        ignored: Collection[str] = (),
    ) -> None:
        if len(self._scopes) == MAX_SCOPES:
            raise DistroMLError(f"it has more than {MAX_SCOPES} objects of its own to watch")
        while path in self._scopes:  # classes may share a name
            path += "'"
        first = dict(read())
        scope = _Scope(path, read, write, self._ignored.union(ignored), first, (*first.values(),))
        self._scopes[path] = scope
        self._unsearched.append(scope)


@functools.cache
def _is_users(module: str | None) -> bool:
    file = getattr(sys.modules.get(module or ""), "__dict__", {}).get("__file__")
    return module == "__main__" or (isinstance(file, str) and not is_library(file))


def _has_variables(thing: Any) -> bool:
    """By its type alone: proxies pretend to be of another, and lazy modules import on a mere question."""
    kind = type(thing)
    if issubclass(kind, ModuleType):
        return _is_users(vars(thing).get("__name__"))
    if kind is FunctionType:
        return _is_users(thing.__globals__.get("__name__"))
    if issubclass(kind, type):
        return _is_users(thing.__module__)
    holders = (nn.Module, Optimizer, LRScheduler, SimpleNamespace, Namespace)
    return issubclass(kind, holders) or _is_users(kind.__module__)


def _is_value(thing: Any) -> bool:
    """Whether a pickle of it is as good as itself."""
    kind = type(thing)
    if issubclass(kind, (nn.Module, Optimizer, LRScheduler, DataLoader)):
        return False
    simple = (type, Enum, Tensor, torch.Generator, torch.dtype, torch.device, torch.Size)
    package = kind.__module__.partition(".")[0]
    return issubclass(kind, simple) or package in _VALUE_PACKAGES or _is_users(kind.__module__)


def _matters(value: Any) -> bool:
    """False for what passes through a variable without being state: a progress bar, a file, a model's output."""
    kind = type(value)
    if kind in _SCALARS or kind in _CONTAINERS:
        return True
    if issubclass(kind, Tensor):
        return value.is_leaf or value.nbytes <= MAX_COMPARED_BYTES
    if issubclass(kind, ModuleType):
        return False
    return _is_value(value) or hasattr(kind, "state_dict") or issubclass(kind, DataLoader | Dataset)


def _slots_of(thing: Any) -> dict[str, Any]:
    names = (name for kind in type(thing).__mro__ for name in vars(kind).get("__slots__", ()))
    return {name: getattr(thing, name) for name in names if hasattr(thing, name)}


def _items(container: Any) -> Any:
    return container.values() if isinstance(container, dict) else container


def _sample(container: Any) -> list[Any]:
    if len(container) <= MAX_SEARCHED_ITEMS:
        return list(_items(container))
    if isinstance(container, list | tuple):
        return list(container[:: len(container) // SAMPLED_ITEMS])
    return list(itertools.islice(_items(container), SAMPLED_ITEMS))


def _same_items(container: Any) -> Callable[[], bool]:
    length = len(container)
    items = _items if length <= MAX_COMPARED_ITEMS else _sample
    first = tuple(items(container))
    return lambda: len(container) == length and all(map(operator.is_, items(container), first))


def _summary_of(value: Any) -> Callable[[Any], object] | None:
    """For what changes within: a function whose result changes with it."""
    kind = type(value)
    if issubclass(kind, Tensor):
        return None if why_not_storable(value) else _tensor_summary
    if kind is np.ndarray:
        return _array_summary
    if issubclass(kind, GENERATORS) and kind.__name__ != "SystemRandom":
        return lambda one: pickling.dumps(state_of(one))
    return repr if kind is itertools.count else bytes if kind is bytearray else None


def _tensor_summary(tensor: Tensor) -> object:
    """The version misses what is done through ``.data``; reading a device's memory would wait for it."""
    version = 0 if tensor.is_inference() else torch_compat.version_of(tensor)
    if not (tensor.is_cpu and tensor.numel() and tensor.is_contiguous()):
        return version
    if tensor.nbytes > MAX_COMPARED_BYTES:
        tensor = tensor.detach().view(-1)[:: tensor.numel() // SAMPLED_ELEMENTS]
    return version, bytes(tensor_view(tensor))


def _array_summary(array: np.ndarray[Any, Any]) -> bytes:
    if array.nbytes > MAX_COMPARED_BYTES:
        array = array.flat[:: max(1, array.size // SAMPLED_ELEMENTS)]
    return array.tobytes()
