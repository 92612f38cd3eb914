"""Import hooks for patching libraries, and a record of imports for the standby process to preload.

Many modules are imported late, such as torch's compiler by the first optimizer, and a waiting standby process has time
for them. But a library may read environment variables or ``sys.path`` entries that the script sets later, so each
import is recorded with the state of those settings.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import importlib.util
import os
import sys

from .. import callers
from . import table
from .features import STEERS, is_from_signal_handler, say

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

MAX_NOTED = 50_000
_VISIBLE_GPUS = (
    *("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"),
    "ZE_AFFINITY_MASK",
)
"""The variables that a driver reads once, as soon as any module asks it about GPUs."""
_IS_RUNNING = "_initializing"
"""The attribute of a module's spec that Python sets while it runs the module, and clears afterwards."""


class Imports:
    """A ``sys.meta_path`` finder that runs post-import hooks and records imports, but finds nothing itself.

    Args:
        notes: the file in which imports are recorded. Only the first process of a script writes it.
    """

    def __init__(self, notes: str) -> None:
        self._hooks: dict[str, list[Callable[[Any], object]]] = {}
        self._finding: set[str] = set()
        self._noted: set[str] = set()
        self._tried: set[str] = set()
        self._variables_set = 0
        self._notes: int | None = None
        self._pid = os.getpid()
        with contextlib.suppress(OSError):
            self._notes = os.open(notes, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            table.STANDBY.observe(os, "putenv", after=self._count_variable)

    def install(self, position: int = 0) -> None:
        """Enter ``sys.meta_path``, from where this sees each import."""
        if table.IMPORTS.is_on:
            sys.meta_path.insert(position, self)
            table.IMPORTS.note("sys.meta_path", STEERS)
            # DistroML's own start may have imported a module since a hook was added for it.
            for name in [name for name in self._hooks if name in sys.modules]:
                for hook in self._hooks.pop(name):
                    self.after(name, hook)

    def after(self, name: str, hook: Callable[[Any], object]) -> None:
        """Call ``hook`` with module ``name`` as soon as it has been executed, or now if it already has."""
        if not table.IMPORTS.is_on:
            return
        if name not in sys.modules:
            self._hooks.setdefault(name, []).append(hook)
        elif getattr(spec := getattr(sys.modules[name], "__spec__", None), _IS_RUNNING, False):
            _call_when_run(spec, hook)
        else:
            _run(hook, sys.modules[name])

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in self._finding:
            return None
        # Libraries look for many packages that they never import.
        if sys._getframe(1).f_back.f_code.co_name != "find_spec":  # type: ignore[union-attr]
            self._note(name)
        if name not in self._hooks:
            return None
        self._finding.add(name)
        try:
            spec = self._find_with_others(name, path, target)
        finally:
            self._finding.discard(name)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _Hooked(spec, self._hooks[name])  # type: ignore[assignment]
        return spec

    def run_ahead(
        self,
        notes: bytes,
        goes_on: Callable[[], bool],
        watched: Callable[[str], AbstractContextManager[None]],
    ) -> None:
        """Preload the libraries in ``notes``, another process's import record, while ``goes_on`` returns true.

        The recorded order is preserved, because it matters for import cycles. Each import runs within ``watched``.
        """
        for line in notes.decode(errors="replace").split("\n")[:-1]:
            name, _, stage = line.partition(" ")
            if not goes_on():
                return
            if name not in sys.modules and name not in self._tried:
                self._tried.add(name)
                # The script's own import will raise the error if it matters.
                with contextlib.suppress(Exception):
                    if self._may_run_ahead(name, stage):
                        with without_collections(), watched(name):
                            importlib.import_module(name)

    def leave_out(self, names: list[str]) -> None:
        """Never preload these modules."""
        self._tried.update(names)

    def set_variables(self, variables: dict[str, str]) -> None:
        """Set environment variables without counting them as changes by the script."""
        before = self._variables_set
        os.environ.update(variables)
        self._variables_set = before

    def _find_with_others(self, name: str, path: Any, target: Any) -> ModuleSpec | None:
        """Find a module with the finders that follow this one in ``sys.meta_path``.

        ``importlib.util.find_spec`` would wait for a thread that is importing the parent package, which in turn needs the
        global import lock under which finders run.
        """
        finders: list[Any] = list(sys.meta_path)
        for finder in finders[finders.index(self) + 1 if self in finders else 0 :]:
            if hasattr(finder, "find_spec"):
                spec: ModuleSpec | None = finder.find_spec(name, path, target)
                if spec is not None:
                    return spec
        return None

    def _may_run_ahead(self, name: str, stage: str) -> bool:
        parent = name.rpartition(".")[0]
        if (parent and parent not in sys.modules) or stage != self._stage(name):
            return False
        spec = importlib.util.find_spec(name)
        if spec is None or name.endswith("__main__"):
            return False
        places = [spec.origin] if spec.origin else spec.submodule_search_locations or []
        return all(callers.is_library(place) for place in places)

    def _stage(self, name: str) -> str:
        """Return the settings that must be as in the running script for a module to be preloaded."""
        gpus = [os.environ.get(variable) for variable in _VISIBLE_GPUS]
        return ascii(gpus if "." in name else (gpus, self._variables_set, sys.path[:2]))

    def _note(self, name: str) -> None:
        is_new = name not in self._noted and len(self._noted) < MAX_NOTED
        if self._notes is not None and is_new and os.getpid() == self._pid:
            self._noted.add(name)
            with contextlib.suppress(OSError, UnicodeError):
                os.write(self._notes, f"{name} {self._stage(name)}\n".encode())

    def _count_variable(self, _: object) -> None:
        self._variables_set += callers.is_user()


class _Hooked:
    """A loader proxy that runs hooks after the module has been executed."""

    def __init__(self, spec: ModuleSpec, hooks: list[Callable[[Any], object]]) -> None:
        self._spec, self._hooks = spec, hooks
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        with without_collections():
            self._loader.exec_module(module)
        for hook in self._hooks:
            _run(hook, module)


def _run(hook: Callable[[Any], object], module: Any) -> None:
    """Call a hook on a module. Another version of a library may break the hook, but that must not fail its import."""
    try:
        hook(module)
    except Exception as error:
        if is_from_signal_handler(error.__traceback__):
            raise
        name = getattr(module, "__name__", module)
        say(f"a hook on {name} could not be installed ({type(error).__name__}: {error})")


def _call_when_run(spec: Any, hook: Callable[[Any], object]) -> None:
    """Call ``hook`` at the end of an import that has already begun, and whose loader can therefore not be replaced."""
    plain: Any = type(spec)

    def set_attribute(self: Any, name: str, value: object) -> None:
        has_ended = name == _IS_RUNNING and not value
        if has_ended:
            self.__class__ = plain
        plain.__setattr__(self, name, value)
        if has_ended and self.name in sys.modules:  # a module that failed is gone
            _run(hook, sys.modules[self.name])

    spec.__class__ = type("WatchedSpec", (plain,), {"__setattr__": set_attribute})


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Disable automatic garbage collection within the block.

    A large library creates a million long-lived objects, and collections take a sixth of its import time.
    """
    before = gc.get_threshold()
    gc.set_threshold(0)
    try:
        yield
    finally:
        if gc.get_threshold()[0] == 0:  # else the library has set its own
            gc.set_threshold(*before)


def awaited_by(thread: int | None) -> str | None:
    """Return the name of the module for whose import lock a thread waits, if it does."""
    frame = sys._current_frames().get(thread or 0)
    if frame is None or frame.f_code.co_filename != "<frozen importlib._bootstrap>":
        return None
    lock = frame.f_locals.get("self") if frame.f_code.co_name == "acquire" else None
    return getattr(lock, "name", None)
